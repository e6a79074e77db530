"""The official Python client appends to a topic, and follows it in both live modes."""
import sys

from durable_streams import DurableStream, stream

for live in ["long-poll", "sse"]:
    url = f"{sys.argv[1]}/python-{live}"
    topic = DurableStream(url, content_type="application/json")
    topic.append(0)

    # Each record is appended after the previous one has arrived.
    received = []
    with stream(url, offset="-1", live=live) as response:
        for number in response.iter_json():
            received.append(number)
            if len(received) == 5:
                break
            topic.append(len(received))

    assert received == [0, 1, 2, 3, 4], received
    print(f"Python: follows a topic with {live}")
