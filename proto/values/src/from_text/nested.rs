//! Converts arrays and ranges from text format to binary format. The caller converts their
//! members, which are the elements and the bounds.

use std::str::Chars;

/// The reason why an array or a range cannot be converted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NestedError<E> {
    /// The braces or brackets do not match, or the value is too large.
    Malformed,
    /// The caller failed to convert a member.
    Member(E),
}

/// Appends an array such as `{{1,2},{3,NULL}}`. Bounds, as in `[0:1]={1,2}`, are ignored. After an
/// error, `out` must be discarded.
pub fn array<E>(
    element_oid: u32,
    text: &str,
    out: &mut Vec<u8>,
    put: impl Fn(&str, &mut Vec<u8>) -> Result<(), E>,
) -> Result<(), NestedError<E>> {
    let text = match text.split_once('=') {
        Some((bounds, rest)) if bounds.starts_with('[') => rest,
        _ => text,
    };
    let start = out.len();
    let (mut rest, mut depth, mut has_null) = (text.chars(), 0_usize, false);
    let (mut lengths, mut element) = (Vec::<u32>::new(), String::new());
    while let Some(next) = rest.clone().next() {
        match next {
            '{' => {
                rest.next();
                // Each list of a dimension recounts that dimension's length from zero.
                match lengths.get_mut(depth) {
                    Some(length) => *length = 0,
                    None => lengths.push(0),
                }
                depth += 1;
            }
            '}' => {
                rest.next();
                depth = depth.checked_sub(1).ok_or(NestedError::Malformed)?;
                if let Some(length) = current(&mut lengths, depth) {
                    *length += 1;
                }
            }
            ',' => {
                rest.next();
            }
            _ => {
                *current(&mut lengths, depth).ok_or(NestedError::Malformed)? += 1;
                let is_quoted = unquote(&mut rest, &[',', '}'], &mut element);
                if !is_quoted && element == "NULL" {
                    has_null = true;
                    out.extend((-1_i32).to_be_bytes());
                } else {
                    member(&element, out, &put)?;
                }
            }
        }
    }
    if depth != 0 || lengths.is_empty() {
        return Err(NestedError::Malformed);
    }
    // An empty array has no dimensions.
    if out.len() == start {
        lengths.clear();
    }
    let dimensions = u32::try_from(lengths.len()).map_err(|_| NestedError::Malformed)?;
    let bounds = lengths.into_iter().flat_map(|length| [length, 1]);
    let header = [dimensions, has_null.into(), element_oid]
        .into_iter()
        .chain(bounds);
    out.splice(start..start, header.flat_map(u32::to_be_bytes));
    Ok(())
}

/// Returns the length of the dimension that is being read at `depth`, or `None` outside the braces.
fn current(lengths: &mut [u32], depth: usize) -> Option<&mut u32> {
    lengths.get_mut(depth.checked_sub(1)?)
}

/// Appends a range such as `[1,5)`, `(,5)` or `empty`. After an error, `out` must be discarded.
pub fn range<E>(
    text: &str,
    out: &mut Vec<u8>,
    put: impl Fn(&str, &mut Vec<u8>) -> Result<(), E>,
) -> Result<(), NestedError<E>> {
    const EMPTY: u8 = 1;
    /// The flags of the lower bound. Those of the upper bound are one bit higher.
    const INCLUDED: u8 = 2;
    const UNBOUNDED: u8 = 8;
    if text == "empty" {
        out.push(EMPTY);
        return Ok(());
    }
    let bounds = text
        .strip_prefix(['[', '('])
        .and_then(|text| text.strip_suffix([']', ')']));
    let mut rest = bounds.ok_or(NestedError::Malformed)?.chars();
    let (start, mut flags, mut bound) = (out.len(), 0, String::new());
    let sides = [
        (text.starts_with('['), Some(',')),
        (text.ends_with(']'), None),
    ];
    for (side, (is_included, end)) in sides.into_iter().enumerate() {
        let is_quoted = unquote(&mut rest, &[','], &mut bound);
        if rest.next() != end {
            return Err(NestedError::Malformed);
        }
        if is_quoted || !bound.is_empty() {
            flags |= if is_included { INCLUDED << side } else { 0 };
            member(&bound, out, &put)?;
        } else {
            flags |= UNBOUNDED << side;
        }
    }
    out.insert(start, flags);
    Ok(())
}

/// Appends a member with its length prefix.
fn member<E>(
    text: &str,
    out: &mut Vec<u8>,
    put: impl Fn(&str, &mut Vec<u8>) -> Result<(), E>,
) -> Result<(), NestedError<E>> {
    let start = out.len();
    put(text, out).map_err(NestedError::Member)?;
    let length = i32::try_from(out.len() - start).map_err(|_| NestedError::Malformed)?;
    out.splice(start..start, length.to_be_bytes());
    Ok(())
}

/// Reads a member up to one of `ends` into `member`, removing quotes and escapes. Returns whether it
/// was quoted, because only an unquoted `NULL` or empty string is special.
fn unquote(text: &mut Chars<'_>, ends: &[char], member: &mut String) -> bool {
    member.clear();
    let (mut is_quoted, mut is_open) = (false, false);
    while let Some(next) = text.clone().next() {
        if !is_open && ends.contains(&next) {
            break;
        }
        text.next();
        match next {
            '\\' => member.extend(text.next()),
            // A range escapes a quote inside quotes by doubling it.
            '"' if is_open && text.as_str().starts_with('"') => member.extend(text.next()),
            '"' => (is_open, is_quoted) = (!is_open, true),
            _ => member.push(next),
        }
    }
    is_quoted
}
