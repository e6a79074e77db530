#!/usr/bin/env bash
# Durable Streams: a program that starts again loses its first messages, and hears that they are stored
#
# Seen with  @durable-streams/client 0.2.7 and @durable-streams/server 0.3.7. Needs Node.js 20 and npm.
# Expected   IdempotentProducer writes each message once. A program that starts again under the same id goes on.
# Seen       The second run writes three new messages. None of them is in the stream, and the producer reports no error. It is
#            the same with `autoClaim`.
#            The producer of the new process counts its requests from 0 again, in epoch 0. The server has seen these
#            numbers, takes the requests for repetitions, and answers that they are stored.
# Matters    After each deployment, a service loses as many messages as the run before had sent requests.
# Do         Give each start a higher epoch, from a counter that outlives the process. Or use a server that compares the
#            content of a repetition, and refuses another one.
set -euo pipefail

work=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; rm -rf "$work"' EXIT
cd "$work"
npm init --yes > /dev/null
npm install --silent --no-fund --no-audit @durable-streams/client@0.2.7 @durable-streams/server@0.3.7

cat > server.mjs << 'END'
import { DurableStreamTestServer } from "@durable-streams/server"
console.log(await new DurableStreamTestServer({ port: 0, host: "127.0.0.1" }).start())
END
cat > run.mjs << 'END'
// Writes three messages, one a request, and says how many errors it has heard of.
import { DurableStream, IdempotentProducer } from "@durable-streams/client"
const [url, name, autoClaim] = process.argv.slice(2)
const stream = await DurableStream.create({ url, contentType: "application/json" })
let errors = 0
const producer = new IdempotentProducer(stream, "shop", { autoClaim: autoClaim === "true", onError: () => errors++ })
for (const number of [1, 2, 3]) {
  producer.append(JSON.stringify(`${name} ${number}`))
  await producer.flush()
}
console.log(`${name}: ${errors} errors`)
END

node server.mjs > address &
until [ -s address ]; do kill -0 $!; sleep 0.1; done
for claim in false true; do
    url=$(cat address)/v1/stream/claim-$claim
    seen=$(node run.mjs "$url" first $claim; node run.mjs "$url" second $claim; curl --silent "$url?offset=-1")
    printf 'autoClaim %s\n%s\n' $claim "$seen"
    [ "$seen" = 'first: 0 errors
second: 0 errors
["first 1","first 2","first 3"]' ]
done
echo "as described: the second run's messages are gone, without an error"
