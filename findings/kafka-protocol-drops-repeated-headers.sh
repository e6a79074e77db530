#!/usr/bin/env bash
# kafka-protocol: of several record headers with the same name, the decoder keeps only the last
#
# Seen with  kafka-protocol 0.18.0 (Rust), kafka-python 3.0.13. Needs Rust (cargo) and python3-venv.
# Expected   A decoded record has all its headers. Kafka allows a name to repeat, and preserves the order (KIP-82).
# Seen       kafka-python encodes a record with the headers hop=a, id=7 and hop=b, and decodes all three. The crate
#            returns two and no error, because `Record::headers` is a map. The last value takes the first position.
#            Output: "kafka-python: hop=a id=7 hop=b" and "kafka-protocol: hop=b id=7".
# Matters    A proxy, mirror or broker that decodes and encodes batches with the crate silently loses headers, such as
#            a list of the services that a record has passed through.
# Do         Forward batches as bytes, or decode their records with other code.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/src"
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check kafka-python==3.0.13
sent=$(python/bin/python << 'PYTHON'
from kafka.record import MemoryRecords, MemoryRecordsBuilder

builder = MemoryRecordsBuilder(magic=2, compression_type=0, batch_size=1024)
builder.append(timestamp=0, key=None, value=b"order", headers=[("hop", b"a"), ("id", b"7"), ("hop", b"b")])
builder.close()
batch = bytes(builder.buffer())
with open("batch", "wb") as file:
    file.write(batch)
[record] = MemoryRecords(batch).next_batch()
print(*(f"{name}={value.decode()}" for name, value in record.headers))
PYTHON
)

cat > Cargo.toml << 'END'
[package]
name = "headers"
edition = "2024"

[dependencies]
kafka-protocol = { version = "=0.18.0", default-features = false }
END
cat > src/main.rs << 'END'
//! Prints the headers of the first record in the file `batch`.
use kafka_protocol::records::RecordBatchDecoder;

fn main() {
    let batch = std::fs::read("batch").unwrap();
    let decoded = RecordBatchDecoder::decode(&mut &batch[..]).unwrap();
    let headers = decoded.records[0].headers.iter().map(|(name, value)| {
        format!("{}={}", name.as_str(), String::from_utf8_lossy(value.as_ref().unwrap()))
    });
    println!("{}", headers.collect::<Vec<_>>().join(" "));
}
END
decoded=$(cargo run --quiet)
printf 'kafka-python: %s\nkafka-protocol: %s\n' "$sent" "$decoded"
if [ "$sent, $decoded" != 'hop=a id=7 hop=b, hop=b id=7' ]; then
    echo "This is not what the top of the script says." >&2
    exit 1
fi
