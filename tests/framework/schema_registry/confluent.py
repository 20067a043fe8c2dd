"""Confluent's serializers as the other side.

`confluent.py URL avro`, `json` and `protobuf` print a serialized value in hexadecimal.
`confluent.py URL read HEX` fails unless the bytes are the Avro order.
`confluent.py URL generate SEED FILE` writes random values, each with its bytes and with what Confluent reads from those.
`confluent.py URL compare SEED FILE` fails unless the file has the bytes of the same values.
"""

import json
import sys
from datetime import datetime, timezone
from decimal import Decimal
from pathlib import Path
from uuid import UUID

from confluent_kafka.schema_registry import SchemaRegistryClient, topic_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf.wrappers_pb2 import UInt32Value

from generated import cases, to_json

ORDER = {
    "id": 5_000_000_000,
    "customer": "Zoë",
    "status": "Paid",
    "note": None,
    "total": Decimal("-1234.50"),
    "placed_at": datetime.fromtimestamp(1_700_000_000, timezone.utc),
    "token": UUID("67e55044-10b1-426f-9247-bb680e5fe0c8"),
    "signature": b"\x00\xff",
    "labels": {"urgent": True},
    "lines": [{"quantity": 3, "weight": 0.25}],
    "gift": {"quantity": 1, "weight": 2.0},
    "channel": "web",
}


def topic(name):
    return SerializationContext(name, MessageField.VALUE)


url, command, *arguments = sys.argv[1:]
registry = SchemaRegistryClient({"url": url})
config = {"subject.name.strategy": topic_subject_name_strategy}

if command == "avro":
    schema = Path(__file__).with_name("order.avsc").read_text()
    print(AvroSerializer(registry, schema, conf=config)(ORDER, topic("orders")).hex())
elif command == "json":
    schema = '{"$schema": "http://json-schema.org/draft-07/schema#", "title": "Order", "type": "object"}'
    print(JSONSerializer(schema, registry, conf=config)({"id": 7}, topic("json")).hex())
elif command == "protobuf":
    print(ProtobufSerializer(UInt32Value, registry, conf=config)(UInt32Value(value=300), topic("protobuf")).hex())
elif command == "generate":
    schema, values = cases(int(arguments[0]))
    write, read = AvroSerializer(registry, json.dumps(schema), conf=config), AvroDeserializer(registry, conf=config)
    bodies = [write(value, topic("generated")) for value in values]
    rows = [(to_json(value), list(body), to_json(read(body, topic("generated")))) for value, body in zip(values, bodies)]
    Path(arguments[1]).write_text(json.dumps(rows))
elif command == "compare":
    read, bodies = AvroDeserializer(registry, conf=config), json.loads(Path(arguments[1]).read_text())
    for value, body in zip(cases(int(arguments[0]))[1], bodies, strict=True):
        for name, actual in read(bytes(body), topic("generated")).items():
            assert actual == value[name], (name, actual, value[name])
else:
    order = AvroDeserializer(registry, conf=config)(bytes.fromhex(arguments[0]), topic("copies"))
    assert order == ORDER, order
