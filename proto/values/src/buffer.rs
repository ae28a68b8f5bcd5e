//! Appends and escapes text in the caller's buffer, without temporary strings.

use std::fmt::{Arguments, Write as _};

/// Like `write!`, for a `String`.
macro_rules! append {
    ($out:expr, $($format:tt)*) => {
        $crate::buffer::append_arguments($out, format_args!($($format)*))
    };
}
pub(crate) use append;

pub(crate) fn append_arguments(out: &mut String, arguments: Arguments<'_>) {
    let result = out.write_fmt(arguments);
    debug_assert!(result.is_ok(), "writing to a String cannot fail");
}

/// Appends an integer. This is several times faster than `append!`.
pub(crate) fn integer(number: impl itoa::Integer, out: &mut String) {
    out.push_str(itoa::Buffer::new().format(number));
}

/// Appends a number that is not negative, with at least `width` digits.
pub(crate) fn padded(number: i64, width: usize, out: &mut String) {
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(number);
    (digits.len()..width).for_each(|_| out.push('0'));
    digits.chars().for_each(|digit| out.push(digit));
}

/// Returns the text that was appended since `out` had the length `start`.
pub(crate) fn since(out: &str, start: usize) -> &str {
    out.get(start..).unwrap_or_default()
}

/// Replaces each character from `start` on with the text that `escape` appends for it.
pub(crate) fn escape_since(out: &mut String, start: usize, escape: impl Fn(char, &mut String)) {
    let (mut at, end) = (start, out.len());
    while let Some(character) = out.get(at..end).and_then(|rest| rest.chars().next()) {
        at += character.len_utf8();
        escape(character, out);
    }
    out.drain(start..end);
}

/// Appends hexadecimal digits. Must be fast, because values can be tens of megabytes.
pub(crate) fn hex(bytes: &[u8], out: &mut String) {
    let digit = |four: u8| char::from(four + if four < 10 { b'0' } else { b'a' - 10 });
    out.reserve(bytes.len() * 2);
    for byte in bytes {
        out.push(digit(byte >> 4));
        out.push(digit(byte & 15));
    }
}

/// Returns the text that `write` appends.
#[cfg(test)]
pub(crate) fn written<T>(write: impl FnOnce(&mut String) -> T) -> String {
    let mut out = String::new();
    write(&mut out);
    out
}
