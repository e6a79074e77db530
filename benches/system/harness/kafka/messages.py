"""Encodes requests and decodes responses with kafka-python, after `install_codecs`."""
import functools, zipfile

from .install import JARS, install_kafka, install_packages

PACKAGES = ["kafka-python==3.0.13", "python-snappy==0.7.3", "lz4==4.4.5", "zstandard==0.26.0"]


def install_codecs():
    install_kafka()
    packages = install_packages(*PACKAGES)
    if not (packages / "common").exists():
        # kafka-python generates its codecs from Kafka's schemas, but does not ship all of them.
        with zipfile.ZipFile(*JARS.glob("kafka-clients-*.jar")) as jar:
            jar.extractall(packages, [name for name in jar.namelist() if name.startswith("common/message/")])


@functools.cache
def message(name):
    from kafka.protocol.api_message import ApiMessage
    return type(ApiMessage)(name, (ApiMessage,), {}, load_json="common.message")


def build(kind, fields):
    """Converts nested dictionaries to kafka-python's classes."""
    return kind(**{name: [build(kind.fields[name].data_class, it) for it in value]
                   if value and kind.fields[name].is_struct_array() else value for name, value in fields.items()})


def encode_request(api, version, fields):
    """Returns a request with its length prefix."""
    request = build(message(f"{api}Request"), fields)
    request.API_VERSION = version
    request.with_header(client_id="harness")
    return request.encode(header=True, framed=True)


def decode_response(api, version, frame):
    return message(f"{api}Response").decode(bytes(frame), version=version, header=True).to_dict(json=False)


def partitions_of(topic, indexes, **fields):
    return [dict(name=topic, partitions=[dict(partition_index=index, **fields) for index in indexes])]
