//! The OIDs of PostgreSQL's built-in types, which are the same in every database.
//!
//! Each constant is named after `pg_type.typname` in upper case. For example, [`CHAR`] is `"char"`,
//! and [`BPCHAR`] is `char(n)`. An array type has the name of its element type and the suffix
//! `_ARRAY`. Only the types that pgcapture refers to are listed.
//!
//! Write patterns with the module path, as in `oid::TEXT`. A bare name that is not in scope would
//! bind a variable and match every OID.

pub const BOOL: u32 = 16;
pub const BYTEA: u32 = 17;
pub const CHAR: u32 = 18;
pub const NAME: u32 = 19;
pub const INT8: u32 = 20;
pub const INT2: u32 = 21;
pub const INT2VECTOR: u32 = 22;
pub const INT4: u32 = 23;
pub const REGPROC: u32 = 24;
pub const TEXT: u32 = 25;
pub const OID: u32 = 26;
pub const TID: u32 = 27;
pub const XID: u32 = 28;
pub const CID: u32 = 29;
pub const OIDVECTOR: u32 = 30;
pub const JSON: u32 = 114;
pub const XML: u32 = 142;
pub const POINT: u32 = 600;
pub const LSEG: u32 = 601;
pub const PATH: u32 = 602;
pub const BOX: u32 = 603;
pub const POLYGON: u32 = 604;
pub const LINE: u32 = 628;
pub const CIDR: u32 = 650;
pub const FLOAT4: u32 = 700;
pub const FLOAT8: u32 = 701;
pub const CIRCLE: u32 = 718;
pub const MACADDR8: u32 = 774;
pub const MONEY: u32 = 790;
pub const MACADDR: u32 = 829;
pub const INET: u32 = 869;
pub const BPCHAR: u32 = 1042;
pub const VARCHAR: u32 = 1043;
pub const DATE: u32 = 1082;
pub const TIME: u32 = 1083;
pub const TIMESTAMP: u32 = 1114;
pub const TIMESTAMPTZ: u32 = 1184;
pub const INTERVAL: u32 = 1186;
pub const TIMETZ: u32 = 1266;
pub const BIT: u32 = 1560;
pub const VARBIT: u32 = 1562;
pub const NUMERIC: u32 = 1700;
pub const REFCURSOR: u32 = 1790;
pub const REGPROCEDURE: u32 = 2202;
pub const REGOPER: u32 = 2203;
pub const REGOPERATOR: u32 = 2204;
pub const REGCLASS: u32 = 2205;
pub const REGTYPE: u32 = 2206;
pub const UUID: u32 = 2950;
pub const TXID_SNAPSHOT: u32 = 2970;
pub const PG_LSN: u32 = 3220;
pub const TSVECTOR: u32 = 3614;
pub const TSQUERY: u32 = 3615;
pub const REGCONFIG: u32 = 3734;
pub const REGDICTIONARY: u32 = 3769;
pub const JSONB: u32 = 3802;
pub const INT4RANGE: u32 = 3904;
pub const NUMRANGE: u32 = 3906;
pub const TSRANGE: u32 = 3908;
pub const TSTZRANGE: u32 = 3910;
pub const DATERANGE: u32 = 3912;
pub const INT8RANGE: u32 = 3926;
pub const JSONPATH: u32 = 4072;
pub const REGNAMESPACE: u32 = 4089;
pub const REGROLE: u32 = 4096;
pub const REGCOLLATION: u32 = 4191;
pub const INT4MULTIRANGE: u32 = 4451;
pub const NUMMULTIRANGE: u32 = 4532;
pub const TSMULTIRANGE: u32 = 4533;
pub const TSTZMULTIRANGE: u32 = 4534;
pub const DATEMULTIRANGE: u32 = 4535;
pub const INT8MULTIRANGE: u32 = 4536;
pub const PG_SNAPSHOT: u32 = 5038;
pub const XID8: u32 = 5069;

pub const XML_ARRAY: u32 = 143;
pub const JSON_ARRAY: u32 = 199;
pub const CIDR_ARRAY: u32 = 651;
pub const MACADDR8_ARRAY: u32 = 775;
pub const MONEY_ARRAY: u32 = 791;
pub const BOOL_ARRAY: u32 = 1000;
pub const BYTEA_ARRAY: u32 = 1001;
pub const NAME_ARRAY: u32 = 1003;
pub const INT2_ARRAY: u32 = 1005;
pub const INT4_ARRAY: u32 = 1007;
pub const TEXT_ARRAY: u32 = 1009;
pub const BPCHAR_ARRAY: u32 = 1014;
pub const VARCHAR_ARRAY: u32 = 1015;
pub const INT8_ARRAY: u32 = 1016;
pub const FLOAT4_ARRAY: u32 = 1021;
pub const FLOAT8_ARRAY: u32 = 1022;
pub const OID_ARRAY: u32 = 1028;
pub const MACADDR_ARRAY: u32 = 1040;
pub const INET_ARRAY: u32 = 1041;
pub const TIMESTAMP_ARRAY: u32 = 1115;
pub const DATE_ARRAY: u32 = 1182;
pub const TIME_ARRAY: u32 = 1183;
pub const TIMESTAMPTZ_ARRAY: u32 = 1185;
pub const INTERVAL_ARRAY: u32 = 1187;
pub const NUMERIC_ARRAY: u32 = 1231;
pub const TIMETZ_ARRAY: u32 = 1270;
pub const UUID_ARRAY: u32 = 2951;
pub const JSONB_ARRAY: u32 = 3807;
pub const INT4RANGE_ARRAY: u32 = 3905;
pub const NUMRANGE_ARRAY: u32 = 3907;
pub const TSRANGE_ARRAY: u32 = 3909;
pub const TSTZRANGE_ARRAY: u32 = 3911;
pub const DATERANGE_ARRAY: u32 = 3913;
pub const INT8RANGE_ARRAY: u32 = 3927;

/// Objects with this OID or a higher one were created after `initdb`.
pub const FIRST_NORMAL: u32 = 16_384;

/// Returns the element type of an array type that this module lists.
#[must_use]
pub const fn element_type(array: u32) -> Option<u32> {
    Some(match array {
        self::XML_ARRAY => XML,
        self::JSON_ARRAY => JSON,
        self::CIDR_ARRAY => CIDR,
        self::MACADDR8_ARRAY => MACADDR8,
        self::MONEY_ARRAY => MONEY,
        self::BOOL_ARRAY => BOOL,
        self::BYTEA_ARRAY => BYTEA,
        self::NAME_ARRAY => NAME,
        self::INT2_ARRAY => INT2,
        self::INT4_ARRAY => INT4,
        self::TEXT_ARRAY => TEXT,
        self::BPCHAR_ARRAY => BPCHAR,
        self::VARCHAR_ARRAY => VARCHAR,
        self::INT8_ARRAY => INT8,
        self::FLOAT4_ARRAY => FLOAT4,
        self::FLOAT8_ARRAY => FLOAT8,
        self::OID_ARRAY => OID,
        self::MACADDR_ARRAY => MACADDR,
        self::INET_ARRAY => INET,
        self::TIMESTAMP_ARRAY => TIMESTAMP,
        self::DATE_ARRAY => DATE,
        self::TIME_ARRAY => TIME,
        self::TIMESTAMPTZ_ARRAY => TIMESTAMPTZ,
        self::INTERVAL_ARRAY => INTERVAL,
        self::NUMERIC_ARRAY => NUMERIC,
        self::TIMETZ_ARRAY => TIMETZ,
        self::UUID_ARRAY => UUID,
        self::JSONB_ARRAY => JSONB,
        self::INT4RANGE_ARRAY => INT4RANGE,
        self::NUMRANGE_ARRAY => NUMRANGE,
        self::TSRANGE_ARRAY => TSRANGE,
        self::TSTZRANGE_ARRAY => TSTZRANGE,
        self::DATERANGE_ARRAY => DATERANGE,
        self::INT8RANGE_ARRAY => INT8RANGE,
        _ => return None,
    })
}
