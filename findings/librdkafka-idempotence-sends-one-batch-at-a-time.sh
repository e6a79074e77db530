#!/usr/bin/env bash
# librdkafka: an idempotent producer has one batch of a partition in flight, although five requests are allowed
#
# Seen with  confluent-kafka 2.16.2 (Python) and its mock cluster. Needs python3-venv.
# Expected   With max.in.flight=5, five produce requests are in flight, with or without idempotence.
# Seen       With idempotence and 100 records in each batch, the producer waits for each response before it sends the
#            partition's next batch. With one record in each batch, it has five requests in flight.
#            Output: "plain 5, idempotent 1, idempotent with single records 5".
# Matters    The throughput of a partition is one batch per commit latency, however well the server pipelines.
# Do         Raise batch.size, or use more partitions.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check confluent-kafka==2.16.2

output=$(python/bin/python - << 'PYTHON'
import io, itertools, logging, re
from confluent_kafka import Producer


def requests_in_flight(is_idempotent, batch_records):
    log = io.StringIO()
    logger = logging.Logger("librdkafka", logging.DEBUG)
    logger.addHandler(logging.StreamHandler(log))
    producer = Producer({
        "test.mock.num.brokers": 1, "test.mock.broker.rtt": 100, "debug": "protocol", "logger": logger,
        "enable.idempotence": is_idempotent, "max.in.flight": 5, "batch.num.messages": batch_records,
    })
    for _ in range(20 * batch_records):
        producer.produce("orders", b"order", partition=0)
    assert producer.flush(60) == 0
    events = re.findall(r"(Sent|Received) Produce", log.getvalue())
    return max(itertools.accumulate(1 if event == "Sent" else -1 for event in events))


print(f"plain {requests_in_flight(False, 100)}, idempotent {requests_in_flight(True, 100)}, "
      f"idempotent with single records {requests_in_flight(True, 1)}")
PYTHON
)
echo "$output"
[ "$output" = "plain 5, idempotent 1, idempotent with single records 5" ]
