// The official TypeScript client follows a topic in both live modes, and cannot close it.
import assert from "node:assert/strict";
import { DurableStream, stream } from "@durable-streams/client";

for (const live of ["long-poll", "sse"]) {
  const url = `${process.argv[2]}/typescript-${live}`;
  const topic = new DurableStream({ url, contentType: "application/json" });
  await topic.append("0");

  // Each record is appended after the previous one has arrived.
  const received = [];
  for await (const number of (await stream({ url, live })).jsonStream()) {
    if (received.push(number) === 5) break;
    await topic.append(String(received.length));
  }

  assert.deepEqual(received, [0, 1, 2, 3, 4]);
  await assert.rejects(topic.close(), { status: 400 });
  console.log(`TypeScript: follows a topic with ${live}`);
}
