//! Converts cells to the values and levels of one Parquet column.

use bytes::Bytes;
use parquet::{
    basic::Type as Physical,
    column::writer::{ColumnWriter, get_typed_column_writer_mut},
    data_type::{
        BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FixedLenByteArrayType, FloatType,
        Int32Type, Int64Type,
    },
    errors::ParquetError,
    file::properties::DEFAULT_PAGE_SIZE,
};
use pgcapture_engine::sink::{cells::Cell, table::Column};
use pgcapture_values::{
    Types, Value,
    array::RawArray,
    calendar::{DAY_MICROS, UNIX_TO_POSTGRES_DAYS},
    from_text, oid, text,
};

use super::field::{Field, INT64_DIGITS, Scalar};

/// The definition levels of an optional list of optional elements.
const EMPTY_LIST: i16 = 1;
const NULL_ELEMENT: i16 = 2;
const ELEMENT: i16 = 3;

/// Describes a value that its field cannot hold, without quoting it.
pub(super) type ConversionError = &'static str;

const MALFORMED: ConversionError = "a value that cannot be read as the column's type";
const OUT_OF_RANGE: ConversionError = "an infinite or out-of-range date or time";
const NOT_DECIMAL: ConversionError = "NaN, an infinity or a number with too many digits";
const NOT_A_LIST: ConversionError =
    "an array that is multidimensional or does not start at index 1";

/// The values of one column that are not yet encoded. Only the vector for the field's physical type
/// is used.
#[derive(Debug)]
pub(super) struct ColumnData {
    pub(super) field: Field,
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
    booleans: Vec<bool>,
    int32s: Vec<i32>,
    int64s: Vec<i64>,
    floats: Vec<f32>,
    doubles: Vec<f64>,
    /// All byte arrays, and the end of each.
    bytes: Vec<u8>,
    ends: Vec<usize>,
    text: String,
    binary: Vec<u8>,
}

fn unix_days(days: i32) -> Option<i32> {
    let shifted = i32::try_from(i64::from(days) + UNIX_TO_POSTGRES_DAYS).ok();
    shifted.filter(|_| days != i32::MIN)
}

fn unix_micros(micros: i64) -> Option<i64> {
    let shifted = micros.checked_add(UNIX_TO_POSTGRES_DAYS * DAY_MICROS);
    // DuckDB reads the maximum as infinity.
    shifted.filter(|shifted| micros != i64::MIN && *shifted != i64::MAX)
}

impl ColumnData {
    pub(super) const fn new(field: Field) -> Self {
        Self {
            field,
            definitions: Vec::new(),
            repetitions: Vec::new(),
            booleans: Vec::new(),
            int32s: Vec::new(),
            int64s: Vec::new(),
            floats: Vec::new(),
            doubles: Vec::new(),
            bytes: Vec::new(),
            ends: Vec::new(),
            text: String::new(),
            binary: Vec::new(),
        }
    }

    fn level(&mut self, definition: i16, is_first: bool) {
        self.definitions.push(definition);
        if self.field.is_list {
            self.repetitions.push((!is_first).into());
        }
    }

    fn put_bytes(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.ends.push(self.bytes.len());
    }

    /// Adds the scratch text as a value. A large text is moved if possible, and never kept.
    fn put_text(&mut self) {
        if self.text.len() <= DEFAULT_PAGE_SIZE {
            self.bytes.extend_from_slice(self.text.as_bytes());
        } else if self.bytes.is_empty() {
            self.bytes = std::mem::take(&mut self.text).into_bytes();
        } else {
            let text = std::mem::take(&mut self.text);
            self.bytes.extend_from_slice(text.as_bytes());
        }
        self.ends.push(self.bytes.len());
    }

    pub(super) fn push_null(&mut self) {
        self.level(0, true);
    }

    /// Adds a row to a field of strings or bytes.
    pub(super) fn push_bytes(&mut self, bytes: &[u8]) {
        self.level(1, true);
        self.put_bytes(bytes);
    }

    /// Returns whether a value that is not drained yet is larger than a Parquet page.
    pub(super) fn has_large_value(&self) -> bool {
        let starts = std::iter::once(&0).chain(&self.ends);
        starts
            .zip(&self.ends)
            .any(|(start, end)| end - start > DEFAULT_PAGE_SIZE)
    }

    /// Adds a row to a field whose physical type is `INT64`.
    pub(super) fn push_int64(&mut self, value: i64) {
        self.level(1, true);
        self.int64s.push(value);
    }

    /// Adds a row to a field of string lists.
    pub(super) fn push_strings<'a>(&mut self, strings: impl Iterator<Item = &'a str>) {
        let mut is_first = true;
        for string in strings {
            self.level(ELEMENT, is_first);
            self.put_bytes(string.as_bytes());
            is_first = false;
        }
        if is_first {
            self.level(EMPTY_LIST, true);
        }
    }

    /// Adds a row. An absent value is NULL. After an error the column must not be written.
    pub(super) fn push(
        &mut self,
        types: &Types,
        column: &Column,
        cell: Cell<'_>,
    ) -> Result<(), ConversionError> {
        match cell {
            Cell::Absent | Cell::Null => {
                self.push_null();
                Ok(())
            }
            Cell::Binary(bytes) if self.field.is_list => {
                self.push_list(types, column.base_type_oid, bytes)
            }
            Cell::Binary(bytes) => {
                self.level(1, true);
                let oid = match column.is_array {
                    true => column.type_oid,
                    false => column.base_type_oid,
                };
                self.put(types, oid, bytes)
            }
            Cell::Text(bytes) => {
                let text = str::from_utf8(bytes).map_err(|_| MALFORMED)?;
                let mut binary = std::mem::take(&mut self.binary);
                binary.clear();
                let result = self.push_text(column.base_type_oid, text, &mut binary);
                self.binary = binary;
                result
            }
        }
    }

    fn push_text(
        &mut self,
        base_oid: u32,
        text: &str,
        binary: &mut Vec<u8>,
    ) -> Result<(), ConversionError> {
        let is_text = matches!(self.field.scalar, Scalar::String | Scalar::Json);
        let oid = if is_text { oid::TEXT } else { base_oid };
        let convert = |text: &str, out: &mut Vec<u8>| {
            if is_text {
                out.extend_from_slice(text.as_bytes());
                return Ok(());
            }
            from_text::put(oid, text, out).ok_or(MALFORMED)
        };
        // The converted value has a built-in type.
        let types = &Types::default();
        if !self.field.is_list {
            convert(text, binary)?;
            self.level(1, true);
            return self.put(types, oid, binary);
        }
        if text.starts_with('[') {
            return Err(NOT_A_LIST);
        }
        from_text::array(oid, text, binary, convert).map_err(|_| MALFORMED)?;
        self.push_list(types, oid, binary)
    }

    fn push_list(&mut self, types: &Types, oid: u32, bytes: &[u8]) -> Result<(), ConversionError> {
        let array = RawArray::split(bytes).ok_or(MALFORMED)?;
        if !array.is_list() {
            return Err(NOT_A_LIST);
        }
        let mut is_first = true;
        for element in array.elements() {
            match element.map_err(|_| MALFORMED)? {
                Some(bytes) => {
                    self.level(ELEMENT, is_first);
                    self.put(types, oid, bytes)?;
                }
                None => self.level(NULL_ELEMENT, is_first),
            }
            is_first = false;
        }
        if is_first {
            self.level(EMPTY_LIST, true);
        }
        Ok(())
    }

    /// Adds a value in binary format, without its levels.
    fn put(&mut self, types: &Types, oid: u32, bytes: &[u8]) -> Result<(), ConversionError> {
        match (self.field.scalar, Value::decode(types, oid, bytes)) {
            (Scalar::Boolean, Value::Bool(value)) => self.booleans.push(value),
            (Scalar::Int16, Value::Int2(value)) => self.int32s.push(value.into()),
            (Scalar::Int32, Value::Int4(value)) => self.int32s.push(value),
            (Scalar::Int64, Value::Int8(value)) => self.int64s.push(value),
            (Scalar::Int64, Value::Oid(value)) => self.int64s.push(value.into()),
            (Scalar::Float, Value::Float4(value)) => self.floats.push(value),
            (Scalar::Double, Value::Float8(value)) => self.doubles.push(value),
            (Scalar::Decimal { precision, scale }, Value::Numeric(number)) => {
                let unscaled = number.unscaled(precision.into(), scale.into());
                let [low, high, ..] = unscaled.ok_or(NOT_DECIMAL)?;
                let value = (u128::from(high) << 64 | u128::from(low)).cast_signed();
                match precision <= INT64_DIGITS {
                    true => self.int64s.push(value.try_into().map_err(|_| NOT_DECIMAL)?),
                    false => self.put_bytes(&value.to_be_bytes()),
                }
            }
            (Scalar::Date, Value::Date(days)) => {
                self.int32s.push(unix_days(days).ok_or(OUT_OF_RANGE)?);
            }
            (Scalar::Time, Value::Time(DAY_MICROS..)) => return Err(OUT_OF_RANGE),
            (Scalar::Time, Value::Time(micros)) => self.int64s.push(micros),
            (Scalar::Timestamp, Value::Timestamp(micros))
            | (Scalar::TimestampUtc, Value::TimestampTz(micros)) => {
                self.int64s.push(unix_micros(micros).ok_or(OUT_OF_RANGE)?);
            }
            (Scalar::Uuid, Value::Uuid(bytes)) => self.put_bytes(bytes),
            (Scalar::Binary, Value::Bytea(bytes)) => self.put_bytes(bytes),
            (Scalar::String | Scalar::Json, Value::Text(text) | Value::Json(text)) => {
                self.put_bytes(text.as_bytes());
            }
            (Scalar::String, value) => {
                self.text.clear();
                text::write(types, value, &mut self.text);
                self.put_text();
            }
            _ => return Err(MALFORMED),
        }
        Ok(())
    }

    fn byte_arrays<T: From<ByteArray>>(&mut self) -> Vec<T> {
        let bytes = match self.has_large_value() {
            true => Bytes::from(std::mem::take(&mut self.bytes)),
            false => Bytes::copy_from_slice(&self.bytes),
        };
        let mut start = 0;
        let ranges = self
            .ends
            .iter()
            .map(|&end| std::mem::replace(&mut start, end)..end);
        ranges
            .map(|range| ByteArray::from(bytes.slice(range)).into())
            .collect()
    }

    fn write_as<T: DataType>(
        &self,
        values: &[T::T],
        writer: &mut ColumnWriter<'_>,
    ) -> Result<(), ParquetError> {
        let repetitions = self.field.is_list.then_some(&self.repetitions[..]);
        let writer = get_typed_column_writer_mut::<T>(writer);
        writer.write_batch(values, Some(&self.definitions), repetitions)?;
        Ok(())
    }

    /// Moves the rows to their writer.
    pub(super) fn drain(&mut self, to: &mut ColumnWriter<'_>) -> Result<(), ParquetError> {
        match self.field.scalar.physical_type() {
            Physical::BOOLEAN => self.write_as::<BoolType>(&self.booleans, to),
            Physical::INT32 => self.write_as::<Int32Type>(&self.int32s, to),
            Physical::INT64 | Physical::INT96 => self.write_as::<Int64Type>(&self.int64s, to),
            Physical::FLOAT => self.write_as::<FloatType>(&self.floats, to),
            Physical::DOUBLE => self.write_as::<DoubleType>(&self.doubles, to),
            Physical::BYTE_ARRAY => {
                let values = self.byte_arrays();
                self.write_as::<ByteArrayType>(&values, to)
            }
            Physical::FIXED_LEN_BYTE_ARRAY => {
                let values = self.byte_arrays();
                self.write_as::<FixedLenByteArrayType>(&values, to)
            }
        }?;
        self.definitions.clear();
        self.repetitions.clear();
        self.booleans.clear();
        self.int32s.clear();
        self.int64s.clear();
        self.floats.clear();
        self.doubles.clear();
        self.bytes.clear();
        self.ends.clear();
        Ok(())
    }
}
