//! Reads and writes the tag and length of DER elements.

pub(super) const INTEGER: u8 = 0x02;
pub(super) const SEQUENCE: u8 = 0x30;

/// Encodes a SEQUENCE with this content. Returns `None` above 65,535 bytes, which is also webpki's
/// limit for a certificate.
pub(super) fn der_sequence(content: &[u8]) -> Option<Vec<u8>> {
    let header: &[u8] = match u16::try_from(content.len()).ok()?.to_be_bytes() {
        [0, low @ 0..=0x7f] => &[SEQUENCE, low],
        [0, low] => &[SEQUENCE, 0x81, low],
        [high, low] => &[SEQUENCE, 0x82, high, low],
    };
    Some([header, content].concat())
}

/// Splits off the first DER element, and returns its tag, its content and the remaining bytes.
pub(super) fn der_element(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag, rest) = bytes.split_first()?;
    let (first, rest) = rest.split_first()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(*first), rest),
        0x81..=0x84 => {
            let (digits, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
            let length = digits
                .iter()
                .fold(0, |sum, digit| sum << 8 | usize::from(*digit));
            (length, rest)
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(length)?;
    Some((*tag, content, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_has_the_shortest_length_encoding() {
        for (length, header) in [(0, 2), (127, 2), (128, 3), (255, 3), (256, 4), (65_535, 4)] {
            let content = vec![7; length];
            let encoded = der_sequence(&content).unwrap();
            assert_eq!(encoded.len(), header + length);
            assert_eq!(
                der_element(&encoded),
                Some((SEQUENCE, &content[..], &[][..]))
            );
        }
        assert_eq!(der_sequence(&vec![7; 65_536]), None);
    }
}
