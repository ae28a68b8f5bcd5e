//! Values that are bound to the parameters (`$1`, `$2`, …) of a statement.
//!
//! The Rust type determines the SQL type, so a statement needs no round trip to be prepared.

use pgcapture_engine::lsn::Lsn;
use tokio_postgres::types::{PgLsn, ToSql, Type};

/// The value of a parameter: a [`Scalar`], an `Option` of one for NULL, or a list for an array.
pub trait Parameter: Sync {
    fn bind(&self) -> (Box<dyn ToSql + Send + Sync + '_>, Type);
}

/// A Rust type that corresponds to one SQL type.
pub trait Scalar: Sync {
    const TYPE: Type;
    const ARRAY_TYPE: Type;

    fn to_value(&self) -> impl ToSql + Send + Sync;
}

macro_rules! scalars {
    ($($rust:ty => $sql:ident, $array:ident;)*) => {$(
        impl Scalar for $rust {
            const TYPE: Type = Type::$sql;
            const ARRAY_TYPE: Type = Type::$array;

            fn to_value(&self) -> impl ToSql + Send + Sync {
                self
            }
        }
    )*};
}

scalars! {
    str => TEXT, TEXT_ARRAY;
    String => TEXT, TEXT_ARRAY;
    bool => BOOL, BOOL_ARRAY;
    i32 => INT4, INT4_ARRAY;
    i64 => INT8, INT8_ARRAY;
    u32 => OID, OID_ARRAY;
}

impl Scalar for Lsn {
    const TYPE: Type = Type::PG_LSN;
    const ARRAY_TYPE: Type = Type::PG_LSN_ARRAY;

    fn to_value(&self) -> impl ToSql + Send + Sync {
        PgLsn::from(self.0)
    }
}

impl<T: Scalar + ?Sized> Scalar for &T {
    const TYPE: Type = T::TYPE;
    const ARRAY_TYPE: Type = T::ARRAY_TYPE;

    fn to_value(&self) -> impl ToSql + Send + Sync {
        T::to_value(self)
    }
}

impl<T: Scalar> Parameter for T {
    fn bind(&self) -> (Box<dyn ToSql + Send + Sync + '_>, Type) {
        (Box::new(self.to_value()), T::TYPE)
    }
}

impl<T: Scalar> Parameter for Option<T> {
    fn bind(&self) -> (Box<dyn ToSql + Send + Sync + '_>, Type) {
        (Box::new(self.as_ref().map(T::to_value)), T::TYPE)
    }
}

impl<T: Scalar> Parameter for &[T] {
    fn bind(&self) -> (Box<dyn ToSql + Send + Sync + '_>, Type) {
        bind_array(self)
    }
}

impl<T: Scalar> Parameter for Vec<T> {
    fn bind(&self) -> (Box<dyn ToSql + Send + Sync + '_>, Type) {
        bind_array(self)
    }
}

fn bind_array<T: Scalar>(elements: &[T]) -> (Box<dyn ToSql + Send + Sync + '_>, Type) {
    let values: Vec<_> = elements.iter().map(T::to_value).collect();
    (Box::new(values), T::ARRAY_TYPE)
}
