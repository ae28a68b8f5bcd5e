//! Chooses the format in which values are requested from PostgreSQL, and the fallback when it
//! cannot send them.
//!
//! By default, values are requested in binary format, with text converted to UTF-8 by the server. A
//! value that cannot be sent that way ends the stream, at the same position on every attempt. The
//! reader then requests another format from that position on. Almost no source needs this, so the
//! fallback is used only after an error. The failure cannot be predicted, because the WAL may hold
//! rows of tables and types that have since been dropped.

/// The value format requested from the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestedFormat {
    /// Request binary format. Only a value whose type has no binary format then arrives as text.
    pub is_binary: bool,
    /// Have the server convert text to UTF-8. Otherwise text arrives in the database's encoding
    /// ([`crate::decode::charset`]).
    pub is_converted: bool,
}

/// The kind of value that the server could not send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormatFailure {
    /// Text that cannot be converted to UTF-8.
    Text,
    /// An array, composite or range over a type that has no binary format.
    Binary,
}

impl RequestedFormat {
    /// Switches to another format if the server error `sqlstate` shows that the current one failed,
    /// and returns the cause. Returns `None` if another format would not help.
    pub fn fall_back(&mut self, sqlstate: &str) -> Option<FormatFailure> {
        match sqlstate {
            // untranslatable_character, character_not_in_repertoire
            "22P05" | "22021" if self.is_converted => {
                self.is_converted = false;
                Some(FormatFailure::Text)
            }
            // undefined_function: the type has no send function.
            "42883" if self.is_binary => {
                self.is_binary = false;
                Some(FormatFailure::Binary)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_option_falls_back_once_and_independently() {
        let mut form = RequestedFormat {
            is_binary: true,
            is_converted: true,
        };
        assert_eq!(form.fall_back("57014"), None);
        assert_eq!(form.fall_back("22021"), Some(FormatFailure::Text));
        assert!(form.is_binary && !form.is_converted);
        assert_eq!(form.fall_back("22P05"), None);
        assert_eq!(form.fall_back("42883"), Some(FormatFailure::Binary));
        assert_eq!(form.fall_back("42883"), None);
    }
}
