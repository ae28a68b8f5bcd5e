//! Finds the LSN that a standby had replayed when it was promoted, from its server log.

use crate::lsn::Lsn;

/// Server log phrases that are followed by an LSN.
const MARKS: [&str; 2] = ["redo done at ", "consistent recovery state reached at "];

/// Returns the LSN of the last record that the server replayed. The server has every transaction
/// that committed up to this LSN.
#[must_use]
pub fn recovered_until(log: &str) -> Option<Lsn> {
    let position = |line: &str| {
        let rest = MARKS
            .iter()
            .find_map(|mark| Some(line.split_once(mark)?.1))?;
        let end = rest.find(|c: char| !c.is_ascii_hexdigit() && c != '/');
        rest.get(..end.unwrap_or(rest.len()))?.parse().ok()
    };
    log.lines().filter_map(position).next_back()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recovery_end_lsn_is_parsed_from_the_server_log() {
        let log = "LOG:  consistent recovery state reached at 0/3000100\n\
                   LOG:  redo done at 16/B374D848 system usage: CPU: user: 0.00 s\nLOG:  selected new timeline ID: 2\n";
        assert_eq!(recovered_until(log), Some(Lsn(0x16_B374_D848)));
        assert_eq!(recovered_until("LOG:  redo done at once"), None);
        assert_eq!(recovered_until(""), None);
    }
}
