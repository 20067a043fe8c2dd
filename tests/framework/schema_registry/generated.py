"""Random Avro schemas, and values for them as Confluent's client takes them and as JSON."""

import random
import struct
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
NAMESPACES = ["shop", "shop-db.public.orders", "10.0.0.1.inventory"]
PRIMITIVES = ["null", "boolean", "int", "long", "float", "double", "string"]
LOGICAL = [
    {"type": "int", "logicalType": "date"},
    {"type": "long", "logicalType": "timestamp-millis"},
    {"type": "string", "logicalType": "uuid"},
    {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2},
]


class Generator(random.Random):
    def named(self, kind, **rest):
        return {"type": kind, "name": f"T{self.getrandbits(48)}", "namespace": self.choice(NAMESPACES), **rest}

    def record(self, depth, width):
        return self.named("record", fields=[{"name": f"field-{n}", "type": self.schema(depth)} for n in range(width)])

    def schema(self, depth):
        """JSON cannot tell all complex types apart, so a union has at most one."""
        match self.randrange(4):
            case 0:
                return self.sample(PRIMITIVES, self.randint(1, len(PRIMITIVES)))
            case 1:
                return self.sample(["null", self.complex(depth)], 2)
            case 2:
                return self.complex(depth)
        return self.choice(PRIMITIVES)

    def complex(self, depth):
        match self.randrange(6 if depth else 3):
            case 0:
                return self.choice(["bytes", *LOGICAL])
            case 1:
                return self.named("enum", symbols=["A", "B", "C"])
            case 2:
                return self.named("fixed", size=3)
            case 3:
                return {"type": "array", "items": self.schema(depth - 1)}
            case 4:
                return {"type": "map", "values": self.schema(depth - 1)}
        return self.record(depth - 1, self.randint(1, 3))

    def integer(self, bits):
        limit = 2 ** (bits - 1)
        return self.choice([0, -limit, limit - 1, self.randrange(-limit, limit)])

    def value(self, schema):
        if isinstance(schema, list):
            return self.value(self.choice(schema))
        match schema if isinstance(schema, str) else schema.get("logicalType", schema["type"]):
            case "boolean":
                return self.random() < 0.5
            case "int":
                return self.integer(32)
            case "long":
                return self.integer(64)
            case "float":
                return struct.unpack("f", struct.pack("f", self.uniform(-1e6, 1e6)))[0]
            case "double":
                return self.choice([1234567.89, 1e300, self.uniform(-1e9, 1e9)])
            case "string":
                return self.choice(["", "Zoë", "a\0🦀"])
            case "bytes" | "fixed":
                return self.randbytes(3)
            case "date":
                return EPOCH.date() + timedelta(days=self.integer(16))
            case "timestamp-millis":
                return EPOCH + timedelta(milliseconds=self.integer(42))
            case "uuid":
                return UUID(int=self.getrandbits(128))
            case "decimal":
                return Decimal(self.integer(64)).scaleb(-2)
            case "enum":
                return self.choice(schema["symbols"])
            case "array":
                return [self.value(schema["items"]) for _ in range(self.randrange(3))]
            case "map":
                return {f"k{n}": self.value(schema["values"]) for n in range(self.randrange(3))}
            case "record":
                return {field["name"]: self.value(field["type"]) for field in schema["fields"]}
        return None


def to_json(value):
    """Returns what a handler sees, except that a floating-point number is its bits, which no parser rounds."""
    match value:
        case dict():
            return {name: to_json(item) for name, item in value.items()}
        case list() | bytes():
            return [to_json(item) for item in value]
        case float():
            return {"bits": struct.unpack("Q", struct.pack("d", value))[0]}
        case datetime():
            return (value - EPOCH) // timedelta(milliseconds=1)
        case date():
            return (value - EPOCH.date()).days
        case Decimal() | UUID():
            return str(value)
    return value


def cases(seed):
    """Returns one wide schema and its values."""
    generator = Generator(seed)
    schema = generator.record(3, 100)
    return schema, [generator.value(schema) for _ in range(20)]
