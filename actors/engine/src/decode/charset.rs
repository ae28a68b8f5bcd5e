//! Converts text from a database's encoding to UTF-8 when PostgreSQL cannot.
//!
//! PostgreSQL normally converts to UTF-8 as it sends, but fails the whole stream at the first byte
//! that it cannot convert. Text is then read in the database's encoding and converted here. The
//! policy: **text that can be converted is delivered as UTF-8, and any other text is delivered as
//! its original bytes.** Nothing is replaced or dropped, so a consumer that knows the real encoding
//! can still read it. Identifiers must be UTF-8 on the wire, so an unconvertible byte in an
//! identifier is escaped, as in `\xE9`.
//!
//! The conversion tables are the WHATWG's (crate `encoding_rs`). They map some bytes of the Windows
//! code pages that PostgreSQL cannot convert. Where PostgreSQL has a mapping, the tables agree with
//! it (compared character by character with PostgreSQL 15). The exceptions are two characters of
//! KOI8U, two of EUC_CN, one of EUC_KR and about a hundred rare ones of EUC_JP. Because of these
//! differences, the server does the conversion for as long as it can.
//!
//! There are no tables for EUC_TW, EUC_JIS_2004 and MULE_INTERNAL, and SQL_ASCII defines no
//! conversion. Text in these encodings is delivered as stored, whether or not it is valid UTF-8.

use std::borrow::Cow;

use encoding_rs::Encoding;

/// The conversion table for one database's encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charset(Option<&'static Encoding>);

/// Maps PostgreSQL's server encoding names to conversion tables. LATIN1 and LATIN5 use their
/// Windows supersets, which is safe because PostgreSQL converts every byte of both itself.
const TABLES: &[(&str, &Encoding)] = &[
    ("EUC_CN", encoding_rs::GBK),
    ("EUC_JP", encoding_rs::EUC_JP),
    ("EUC_KR", encoding_rs::EUC_KR),
    ("ISO_8859_5", encoding_rs::ISO_8859_5),
    ("ISO_8859_6", encoding_rs::ISO_8859_6),
    ("ISO_8859_7", encoding_rs::ISO_8859_7),
    ("ISO_8859_8", encoding_rs::ISO_8859_8),
    ("KOI8R", encoding_rs::KOI8_R),
    ("KOI8U", encoding_rs::KOI8_U),
    ("LATIN1", encoding_rs::WINDOWS_1252),
    ("LATIN2", encoding_rs::ISO_8859_2),
    ("LATIN3", encoding_rs::ISO_8859_3),
    ("LATIN4", encoding_rs::ISO_8859_4),
    ("LATIN5", encoding_rs::WINDOWS_1254),
    ("LATIN6", encoding_rs::ISO_8859_10),
    ("LATIN7", encoding_rs::ISO_8859_13),
    ("LATIN8", encoding_rs::ISO_8859_14),
    ("LATIN9", encoding_rs::ISO_8859_15),
    ("LATIN10", encoding_rs::ISO_8859_16),
    ("WIN1250", encoding_rs::WINDOWS_1250),
    ("WIN1251", encoding_rs::WINDOWS_1251),
    ("WIN1252", encoding_rs::WINDOWS_1252),
    ("WIN1253", encoding_rs::WINDOWS_1253),
    ("WIN1254", encoding_rs::WINDOWS_1254),
    ("WIN1255", encoding_rs::WINDOWS_1255),
    ("WIN1256", encoding_rs::WINDOWS_1256),
    ("WIN1257", encoding_rs::WINDOWS_1257),
    ("WIN1258", encoding_rs::WINDOWS_1258),
    ("WIN866", encoding_rs::IBM866),
    ("WIN874", encoding_rs::WINDOWS_874),
];

impl Charset {
    /// No conversion: the text is already UTF-8, or its encoding is unknown.
    pub const NONE: Self = Self(None);

    /// Returns the charset for a value of `server_encoding`.
    #[must_use]
    pub fn of(server_encoding: &str) -> Self {
        let found = TABLES.iter().find(|(name, _)| *name == server_encoding);
        Self(found.map(|(_, table)| *table))
    }

    /// Returns whether there is a conversion table.
    #[must_use]
    pub const fn has_table(self) -> bool {
        self.0.is_some()
    }

    /// Converts text to UTF-8. Unconvertible text is returned unchanged.
    #[must_use]
    pub fn text(self, bytes: &[u8]) -> Cow<'_, [u8]> {
        let translated = self
            .0
            .and_then(|table| table.decode_without_bom_handling_and_without_replacement(bytes));
        match translated {
            Some(Cow::Owned(text)) => Cow::Owned(text.into_bytes()),
            Some(Cow::Borrowed(_)) | None => Cow::Borrowed(bytes),
        }
    }

    /// Converts an identifier to UTF-8, escaping each unconvertible byte as in `\xE9`.
    #[must_use]
    pub fn name(self, bytes: &[u8]) -> Cow<'_, str> {
        match self.text(bytes) {
            Cow::Borrowed(bytes) => escape_invalid_utf8(bytes),
            Cow::Owned(text) => Cow::Owned(escape_invalid_utf8(&text).into_owned()),
        }
    }
}

/// Escapes each byte that is not valid UTF-8, as in `\xE9`.
#[must_use]
pub fn escape_invalid_utf8(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Cow::Borrowed(text);
    }
    let mut text = String::with_capacity(bytes.len() + 8);
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02X}"));
        }
    }
    Cow::Owned(text)
}

/// Escapes the backslash of each `\xNN` that [`escape_invalid_utf8`] wrote into a JSON text, so that the JSON is valid
/// again.
#[must_use]
pub fn quote_escapes(json: &str) -> Cow<'_, str> {
    if !json.contains(r"\x") {
        return Cow::Borrowed(json);
    }
    let parts = json.split(r"\\").map(|it| it.replace(r"\x", r"\\x"));
    Cow::Owned(Vec::from_iter(parts).join(r"\\"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_converted_to_utf8_or_kept_as_raw_bytes() {
        for (encoding, bytes, text) in [
            ("WIN1252", &b"caf\xe9 \x80"[..], "café €".as_bytes()),
            // PostgreSQL cannot convert this byte. Windows maps it to a control character.
            ("WIN1252", b"\x81", "\u{81}".as_bytes()),
            ("WIN1251", b"\xcf\xf0", "Пр".as_bytes()),
            ("EUC_JP", b"\xc6\xfc\xcb\xdc", "日本".as_bytes()),
            ("EUC_JP", b"ok \xff", b"ok \xff"),
            ("EUC_JP", b"\xc6", b"\xc6"),
            ("SQL_ASCII", b"caf\xe9", b"caf\xe9"),
            ("SQL_ASCII", "é".as_bytes(), "é".as_bytes()),
            ("EUC_TW", b"\xc4\xe3", b"\xc4\xe3"),
        ] {
            let found = Charset::of(encoding).text(bytes);
            assert_eq!(found, text, "{encoding} {bytes:x?}");
        }
    }

    #[test]
    fn names_are_always_utf8_and_stay_distinct() {
        let ascii = Charset::of("SQL_ASCII");
        assert_eq!(ascii.name(b"Stra\xdfe"), "Stra\\xDFe");
        assert_ne!(ascii.name(b"a\xe9"), ascii.name(b"a\xe8"));
        assert_eq!(Charset::of("WIN1252").name(b"Stra\xdfe"), "Straße");
        assert_eq!(
            Charset::of("EUC_JP").name(b"\xc6\xfc\xff"),
            "\\xC6\\xFC\\xFF"
        );
    }

    #[test]
    fn json_with_invalid_bytes_keeps_them_as_escapes() {
        let escaped = escape_invalid_utf8(b"[\"caf\xe9\", \"\\\\x41\", \"\\\\\xe9\\n\"]");
        let strings: Vec<String> = serde_json::from_str(&quote_escapes(&escaped)).unwrap();
        assert_eq!(strings, [r"caf\xE9", r"\x41", "\\\\xE9\n"]);
    }
}
