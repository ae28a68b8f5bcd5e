//! Writes a value in either of PostgreSQL's formats as Debezium's JSON.

use std::{convert::Infallible, mem};

use pgcapture_values::{Types, Value, array::RawArray, from_text, json, oid, text};

use super::{
    decimal::{Decimal, Unscaled},
    jackson,
    kind::{FromBinary, FromText, Kind, Type},
    problem::Problem,
    temporal,
};
use crate::format::output::Output;

/// A buffer that one large value has grown beyond this size is released.
const BUFFER_BYTES_MAX: usize = 1 << 20;

/// A value that is not NULL.
#[derive(Clone, Copy, Debug)]
pub(super) enum Input<'a> {
    Binary(&'a [u8]),
    Text(&'a [u8]),
}

/// Everything about a value's column that its JSON depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context<'a> {
    pub(super) types: &'a Types,
    pub(super) of: Type,
    pub(super) is_key: bool,
}

/// Writes values, and holds the buffers for their conversion.
#[derive(Debug, Default)]
pub(super) struct Values {
    text: String,
    bytes: Vec<u8>,
    unscaled: Unscaled,
}

fn utf8(bytes: &[u8]) -> Result<&str, Problem> {
    str::from_utf8(bytes).or(Err(Problem::Malformed))
}

fn sized<const N: usize>(bytes: &[u8]) -> Result<[u8; N], Problem> {
    bytes.try_into().or(Err(Problem::Malformed))
}

impl Values {
    pub(super) fn write(
        &mut self,
        context: Context<'_>,
        input: Input<'_>,
        out: &mut Output,
    ) -> Result<(), Problem> {
        let result = match (context.of.is_array, input) {
            (false, _) => self.single(context, input, out),
            (true, Input::Binary(bytes)) => self.array(context, bytes, Input::Binary, out),
            (true, Input::Text(text)) => {
                let array = split_array(context.of.oid, utf8(text)?)?;
                self.array(context, &array, Input::Text, out)
            }
        };
        if self.text.capacity().max(self.bytes.capacity()) > BUFFER_BYTES_MAX {
            *self = Self::default();
        }
        result
    }

    fn array<'a>(
        &mut self,
        context: Context<'_>,
        bytes: &'a [u8],
        input: fn(&'a [u8]) -> Input<'a>,
        out: &mut Output,
    ) -> Result<(), Problem> {
        let array = RawArray::split(bytes).ok_or(Problem::Malformed)?;
        if array.lengths().count() > 1 {
            return Err(Problem::Multidimensional);
        }
        out.push('[');
        for (at, element) in array.elements().enumerate() {
            out.push_str(if at == 0 { "" } else { "," });
            match element.or(Err(Problem::Malformed))? {
                Some(bytes) => self.single(context, input(bytes), out)?,
                None => out.push_str("null"),
            }
            out.flush();
        }
        out.push(']');
        Ok(())
    }

    fn single(
        &mut self,
        context: Context<'_>,
        input: Input<'_>,
        out: &mut Output,
    ) -> Result<(), Problem> {
        let oid = context.of.oid;
        match (context.of.kind, input) {
            (Kind::Binary(kind), Input::Binary(bytes)) => binary(kind, context.is_key, bytes, out),
            (Kind::Binary(kind), Input::Text(text)) => {
                self.bytes.clear();
                let converted = match kind == FromBinary::Interval {
                    true => from_text::interval(utf8(text)?, &mut self.bytes),
                    false => from_text::put(oid, utf8(text)?, &mut self.bytes),
                };
                converted.ok_or(Problem::Malformed)?;
                binary(kind, context.is_key, &self.bytes, out)
            }
            (Kind::Text(kind), Input::Text(text)) => self.textual(kind, utf8(text)?, out),
            // The two formats of these types are the same.
            (Kind::Text(kind), Input::Binary(text))
                if matches!(oid, oid::TEXT | oid::BPCHAR | oid::VARCHAR) =>
            {
                self.textual(kind, utf8(text)?, out)
            }
            (Kind::Text(kind), Input::Binary(bytes)) => {
                let value = Value::decode(context.types, oid, bytes);
                if let Value::Text(text) | Value::Json(text) = value {
                    return self.textual(kind, text, out);
                }
                let mut buffer = mem::take(&mut self.text);
                buffer.clear();
                text::write(context.types, value, &mut buffer);
                let result = self.textual(kind, &buffer, out);
                self.text = buffer;
                result
            }
        }
    }

    fn textual(&mut self, kind: FromText, text: &str, out: &mut Output) -> Result<(), Problem> {
        match kind {
            FromText::String(_) | FromText::Uuid | FromText::Enum => jackson::string(text, out),
            FromText::Hstore => hstore(text, out).ok_or(Problem::Malformed)?,
            FromText::Decimal { scale, .. } => {
                self.unscaled.write(Decimal::parse(text)?, scale, out)?;
            }
            FromText::VariableDecimal => {
                let number = Decimal::parse(text)?;
                out.push_str("{\"scale\":");
                jackson::integer(number.scale()?, out);
                out.push_str(",\"value\":");
                self.unscaled.write(number, number.scale()?, out)?;
                out.push('}');
            }
            FromText::Money => self.money(text, out)?,
            FromText::Bit => out.push_str(match text {
                "0" => "false",
                "1" => "true",
                _ => return Err(Problem::Malformed),
            }),
            FromText::Bits { .. } => self.bits(text, out)?,
            FromText::ZonedTime => {
                self.bytes.clear();
                let timestamp = ["2000-01-01 ", text].concat();
                from_text::put(oid::TIMESTAMPTZ, &timestamp, &mut self.bytes)
                    .ok_or(Problem::Malformed)?;
                temporal::zoned_time(i64::from_be_bytes(sized(&self.bytes)?), out);
            }
            FromText::Point => point(text, out).ok_or(Problem::Malformed)?,
        }
        Ok(())
    }

    fn money(&mut self, text: &str, out: &mut String) -> Result<(), Problem> {
        if text.starts_with("\\x") {
            return Err(Problem::Malformed);
        }
        let cents = from_text::money(text).ok_or(Problem::Malformed)?;
        let mut digits = itoa::Buffer::new();
        let cents = Decimal::parse(digits.format(cents))?;
        self.unscaled.write(cents, 0, out)
    }

    /// Appends a bit string as a little-endian number without leading zeros.
    fn bits(&mut self, text: &str, out: &mut String) -> Result<(), Problem> {
        if text.contains(|bit| !matches!(bit, '0' | '1')) {
            return Err(Problem::Malformed);
        }
        let byte = |bits: &[u8]| bits.iter().fold(0, |byte, bit| byte << 1 | (bit & 1));
        let significant = text.trim_start_matches('0').as_bytes();
        self.bytes.clear();
        self.bytes.extend(significant.rchunks(8).map(byte));
        jackson::bytes(&self.bytes, out);
        Ok(())
    }
}

fn binary(kind: FromBinary, is_key: bool, bytes: &[u8], out: &mut String) -> Result<(), Problem> {
    let int32 = || sized(bytes).map(i32::from_be_bytes);
    let int64 = || sized(bytes).map(i64::from_be_bytes);
    match kind {
        FromBinary::Bool => out.push_str(match sized(bytes)? {
            [0] => "false",
            [_] => "true",
        }),
        FromBinary::Int16 => jackson::integer(i16::from_be_bytes(sized(bytes)?), out),
        FromBinary::Int32 => jackson::integer(int32()?, out),
        FromBinary::Int64 => jackson::integer(int64()?, out),
        FromBinary::Oid => jackson::integer(int32()?.cast_unsigned(), out),
        FromBinary::Float => jackson::float(f32::from_be_bytes(sized(bytes)?), out),
        FromBinary::Double => jackson::float(f64::from_be_bytes(sized(bytes)?), out),
        FromBinary::Bytes => jackson::bytes(bytes, out),
        FromBinary::Date if is_key => jackson::integer(temporal::key_date(int32()?), out),
        FromBinary::Date => jackson::integer(temporal::date(int32()?), out),
        FromBinary::Time(unit) => jackson::integer(unit.convert(int64()?)?, out),
        FromBinary::Timestamp(unit) => {
            jackson::integer(temporal::timestamp(int64()?, unit)?, out);
        }
        FromBinary::ZonedTimestamp { decimals } => {
            temporal::zoned_timestamp(int64()?, decimals, out);
        }
        FromBinary::Interval => jackson::integer(temporal::interval(sized(bytes)?)?, out),
    }
    Ok(())
}

/// Converts an array's text to the binary format, but leaves the elements as text.
fn split_array(element_oid: u32, text: &str) -> Result<Vec<u8>, Problem> {
    // Boxes contain commas and are separated by semicolons, so the two are swapped for parsing.
    let swap = |byte: u8| match (element_oid, byte) {
        (oid::BOX, b',') => b';',
        (oid::BOX, b';') => b',',
        _ => byte,
    };
    let put = |element: &str, out: &mut Vec<u8>| {
        out.extend(element.bytes().map(swap));
        Ok::<(), Infallible>(())
    };
    let swapped: Vec<_> = text.bytes().map(swap).collect();
    let mut array = Vec::new();
    from_text::array(element_oid, utf8(&swapped)?, &mut array, put).or(Err(Problem::Malformed))?;
    Ok(array)
}

/// Appends a point such as `(1,2)` with its well-known binary (WKB) form.
fn point(text: &str, out: &mut String) -> Option<()> {
    /// Little-endian byte order, and the geometry type of a point.
    const WKB_HEADER: [u8; 5] = [1, 1, 0, 0, 0];
    let (x, y) = text.strip_prefix('(')?.strip_suffix(')')?.split_once(',')?;
    let (x, y): (f64, f64) = (x.parse().ok()?, y.parse().ok()?);
    out.push_str("{\"x\":");
    jackson::float(x, out);
    out.push_str(",\"y\":");
    jackson::float(y, out);
    out.push_str(",\"wkb\":");
    let wkb = [WKB_HEADER.as_slice(), &x.to_le_bytes(), &y.to_le_bytes()].concat();
    jackson::bytes(&wkb, out);
    out.push_str(",\"srid\":null}");
    Some(())
}

/// Appends an `hstore` such as `"a"=>"b", "c"=>NULL` as a string that holds a JSON object.
fn hstore(mut text: &str, out: &mut Output) -> Option<()> {
    let (mut object, mut buffer) = (String::from("{"), String::new());
    out.push('"');
    let mut flush = |object: &mut String| {
        jackson::string_content(object, out);
        object.clear();
    };
    while !text.is_empty() {
        text = unquote(text, &mut buffer)?.strip_prefix("=>")?;
        json::write_string_in_pieces(&buffer, &mut object, &mut flush);
        object.push(':');
        if let Some(rest) = text.strip_prefix("NULL") {
            text = rest;
            object.push_str("null");
        } else {
            text = unquote(text, &mut buffer)?;
            json::write_string_in_pieces(&buffer, &mut object, &mut flush);
        }
        if !text.is_empty() {
            text = text.strip_prefix(", ")?;
            object.push(',');
        }
    }
    flush(&mut object);
    out.push_str("}\"");
    Some(())
}

/// Reads the quoted string at the start of `text` into `content`, and returns the remaining text.
fn unquote<'a>(text: &'a str, content: &mut String) -> Option<&'a str> {
    content.clear();
    let mut characters = text.strip_prefix('"')?.chars();
    loop {
        match characters.next()? {
            '"' => return Some(characters.as_str()),
            '\\' => content.push(characters.next()?),
            character => content.push(character),
        }
    }
}
