"""Reads topics with confluent-kafka."""
from ..checks import expect, require
from ..waiting import TIMEOUT_S


def read_to_end(consumer, partitions):
    """Yields records until a consumer with `enable.partition.eof` has reached the end of this many partitions."""
    finished = set()
    while len(finished) < partitions:
        record = consumer.poll(TIMEOUT_S)
        require(record is not None, f"timed out after reading {len(finished)} of {partitions} partitions")
        if error := record.error():
            expect("the error of a fetch", error.name(), "_PARTITION_EOF")
            finished.add((record.topic(), record.partition()))
        else:
            yield record
