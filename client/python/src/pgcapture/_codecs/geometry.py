"""The geometric types. Both formats of each type are a list of coordinates."""

import re
import struct
from collections.abc import Callable, Sequence

from ..values import Circle, Path, Point
from .base import Codec


def _codec(build: Callable[[Sequence[float]], object], header_bytes: int = 0) -> Codec:
    return Codec(
        lambda data: build([number for (number,) in struct.iter_unpack("!d", data[header_bytes:])]),
        lambda text: build([float(number) for number in re.findall(r"[-+.\w]+", text)]),
    )


def _points(numbers: Sequence[float]) -> tuple[Point, ...]:
    return tuple(map(Point, numbers[::2], numbers[1::2], strict=True))


_PATH_POINTS = _codec(_points, header_bytes=5)

CODECS = {
    "point": _codec(Point._make),
    "line": _codec(tuple),
    "lseg": _codec(_points),
    "box": _codec(_points),
    "polygon": _codec(_points, header_bytes=4),
    "circle": _codec(lambda numbers: Circle(Point(*numbers[:2]), numbers[2])),
    "path": Codec(
        lambda data: Path(_PATH_POINTS.binary(data), closed=data[0] == 1),
        lambda text: Path(_PATH_POINTS.text(text), closed=text[0] == "("),
    ),
}
