//! Splits option values at separators outside of SQL quotes.

/// Splits `text` at each `separator` that is not inside single or double quotes, and trims the parts.
pub(super) fn split(text: &str, separator: char) -> Result<Vec<&str>, String> {
    let (mut parts, mut start, mut open_quote) = (Vec::new(), 0, None);
    for (at, character) in text.char_indices() {
        match open_quote {
            Some(quote) if quote == character => open_quote = None,
            None if matches!(character, '\'' | '"') => open_quote = Some(character),
            None if character == separator => {
                parts.push(text.get(start..at).unwrap_or_default().trim());
                start = at + separator.len_utf8();
            }
            Some(_) | None => {}
        }
    }
    if let Some(quote) = open_quote {
        return Err(format!("a closing {quote} is missing"));
    }
    parts.push(text.get(start..).unwrap_or_default().trim());
    Ok(parts)
}

/// Parses the non-empty entries of a list.
pub(super) fn list<T>(
    text: &str,
    separator: char,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let entries = split(text, separator)?.into_iter();
    entries.filter(|it| !it.is_empty()).map(parse).collect()
}

/// Splits off a leading string in `quote`s, in which a doubled quote stands for one.
pub(super) fn quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let (mut content, mut rest) = (String::new(), text.strip_prefix(quote)?);
    loop {
        let (part, after) = rest.split_once(quote)?;
        content.push_str(part);
        let Some(more) = after.strip_prefix(quote) else {
            return Some((content, after));
        };
        content.push(quote);
        rest = more;
    }
}
