"""Numbers, strings, JSON, network addresses and PostgreSQL's system types."""

import json
import re
import struct
from decimal import Decimal, InvalidOperation
from ipaddress import ip_interface

from ..values import JSON_NULL, Unrepresentable
from .base import Codec, from_psycopg
from .containers import read_array

STRING = Codec(bytes.decode, str)
_UNSIGNED = Codec(int.from_bytes, int)
# The binary format of these types is an OID, and their text format is a name.
_REFERENCES = (
    "class",
    "collation",
    "config",
    "dictionary",
    "namespace",
    "oper",
    "operator",
    "proc",
    "procedure",
    "role",
    "type",
)


def _json_object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members = dict(pairs)
    if len(members) < len(pairs):
        raise ValueError("duplicate key")
    return members


_JSON = json.JSONDecoder(parse_float=Decimal, object_pairs_hook=_json_object)
_JSONB = json.JSONDecoder(parse_float=Decimal)


def _json(text: str, decoder: json.JSONDecoder = _JSON) -> object:
    try:
        document = decoder.decode(text)
    except ValueError, RecursionError, InvalidOperation:
        # A duplicate key, or a number or a nesting depth beyond Python's limits.
        return Unrepresentable(text)
    return JSON_NULL if document is None else document


def _versioned_text(data: bytes) -> str:
    if data[0] != 1:
        raise ValueError("unknown format version")
    return data[1:].decode()


def _bits(data: bytes) -> str:
    return "".join(f"{byte:08b}" for byte in data[4:])[: int.from_bytes(data[:4])]


def _char(data: bytes) -> str:
    return data.decode().rstrip("\0") if data.isascii() else f"\\{data[0]:o}"


def _money(text: str) -> int:
    """Every locale prints all fractional digits, and marks a negative amount with a minus or parentheses."""
    amount = int(re.sub(r"\D", "", text))
    return -amount if "-" in text or "(" in text else amount


def _snapshot(data: bytes) -> str:
    xmin, xmax, *running = (str(xid) for (xid,) in struct.iter_unpack("!Q", data[4:]))
    return f"{xmin}:{xmax}:{','.join(running)}"


def _vector_of(element: Codec) -> Codec:
    return Codec(lambda data: read_array(data, element)[0], lambda text: [int(item) for item in text.split()])


CODECS = {
    **{name: from_psycopg(name) for name in ("bool", "int2", "int4", "int8", "numeric", "bytea", "uuid", "cidr")},
    **dict.fromkeys(("text", "varchar", "bpchar", "name", "xml", "refcursor", "aclitem"), STRING),
    **dict.fromkeys(("oid", "xid", "xid8", "cid"), _UNSIGNED),
    **{f"reg{name}": Codec(int.from_bytes, str) for name in _REFERENCES},
    **dict.fromkeys(("bit", "varbit"), Codec(_bits, str)),
    **dict.fromkeys(("macaddr", "macaddr8"), Codec(lambda data: data.hex(":"), str)),
    **dict.fromkeys(("pg_snapshot", "txid_snapshot"), Codec(_snapshot, str)),
    # Round the text to single precision, so that both formats give the same value.
    "float4": Codec(from_psycopg("float4").binary, lambda text: struct.unpack("f", struct.pack("f", float(text)))[0]),
    "float8": Codec(from_psycopg("float8").binary, float),
    "money": Codec(from_psycopg("int8").binary, _money),
    '"char"': Codec(_char, str),
    "json": Codec(lambda data: _json(data.decode()), _json),
    "jsonb": Codec(lambda data: _json(_versioned_text(data), _JSONB), _json),
    "jsonpath": Codec(_versioned_text, str),
    "inet": Codec(lambda data: ip_interface((data[4:], data[1])), ip_interface),
    "pg_lsn": Codec(lambda data: "{:X}/{:X}".format(*struct.unpack("!II", data)), str),
    "tid": Codec(lambda data: "({},{})".format(*struct.unpack("!IH", data)), str),
    "int2vector": _vector_of(from_psycopg("int2")),
    "oidvector": _vector_of(_UNSIGNED),
}
