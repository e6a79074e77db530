#!/usr/bin/env bash
# LangGraph: of two runs of one thread at the same time, one is forgotten
#
# Seen with  langgraph 1.3.5, langgraph-checkpoint-postgres 3.2.0, PostgreSQL 15.18. Needs micromamba and python3-venv.
# Expected   An agent keeps its state in PostgreSQL. If two messages of one user come at once, in two processes, the
#            second run waits, goes on with the result of the first, or fails.
# Seen       Both run and succeed, and each saves its own state. The one that is saved last is the state from then on.
#            It lacks what the other run has done, although that state only adds to a list.
# Matters    The agent has reserved a ticket and told the user so, and knows nothing of it at the next message. It
#            reserves another one, or never pays for it. A double click is enough.
# Do         Hold a lock of your own while a thread runs, as the second run of this script does with PostgreSQL.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

python3 -m venv python
python/bin/pip -q install --disable-pip-version-check langgraph==1.3.5 langgraph-checkpoint-postgres==3.2.0 \
  'psycopg[binary]==3.3.10'

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
"${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &
timeout 180 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
export PGHOST=$work PGUSER=postgres PGDATABASE=postgres

cat > agent.py << 'PYTHON'
import operator, pathlib, sys, time
from typing import Annotated, TypedDict
import psycopg
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.graph import START, StateGraph

class State(TypedDict):
    wanted: str
    reserved: Annotated[list, operator.add]

user, wanted = sys.argv[1:]

def reserve(state):
    """Reserves a thing. That takes until the other run is here too, or ten seconds."""
    pathlib.Path(f"{user}-{wanted}").touch()
    for _ in range(100):
        if len(list(pathlib.Path().glob(f"{user}-*"))) == 2:
            break
        time.sleep(0.1)
    return {"reserved": [state["wanted"]]}

graph = StateGraph(State)
graph.add_node("reserve", reserve)
graph.add_edge(START, "reserve")
with PostgresSaver.from_conn_string("") as saver, psycopg.connect() as locks:
    agent = graph.compile(checkpointer=saver)
    thread = {"configurable": {"thread_id": user}}
    if wanted == "setup":
        saver.setup()
    elif wanted == "list":
        print(f"{user}: the agent knows of", *sorted(agent.get_state(thread).values["reserved"]))
    else:
        if user == "bob":
            locks.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [user])
        agent.invoke({"wanted": wanted}, thread)
        print(f"{user}: {wanted} reserved\n", end="", flush=True)
PYTHON
agent() { timeout 100 python/bin/python agent.py "$@"; }
agent all setup
# Bob's runs hold a lock, Ann's do not.
for user in ann bob; do
  agent "$user" hotel & first=$!
  agent "$user" museum & second=$!
  wait "$first"; wait "$second"
  agent "$user" list | tee "$user"
done
if ! grep -qE 'of (hotel|museum)$' ann || ! grep -q 'of hotel museum$' bob; then
  echo "This is not what the top of the script says."; exit 1
fi
