#!/usr/bin/env bash
# ulid-transform: workers that were forked from one Python process make the same ULIDs
#
# Seen with  ulid-transform 2.2.9, Python 3.11.7 on Linux. Needs python3-venv.
# Expected   A ULID has 80 random bits beside its time. No two are ever equal, on whatever machines they are made.
# Seen       The random numbers come from a generator in the memory of the process, and fork copies it. So all workers draw the
#            same numbers, and two ULIDs differ only if they were made in different milliseconds. Four workers make dozens
#            to hundreds of duplicates among 100,000.
# Matters    gunicorn --preload, Celery and multiprocessing fork their workers. A row overwrites another one, or a job counts
#            as done, because another one has its id. It happens if the parent has made a ULID itself, for example to name the
#            run.
# Do         Make the first ULID after the fork, or start the workers by "spawn". cyksuid, fastnanoid, fastuuid and uuid-utils
#            made no duplicates in the same test.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install ulid-transform==2.2.9
cat > finding.py << 'PYTHON'
import multiprocessing, sys
from ulid_transform import ulid_now

def new_id(_):
    return ulid_now()

def duplicates(start_method):
    with multiprocessing.get_context(start_method).Pool(4) as workers:
        ids = workers.map(new_id, range(100_000), chunksize=1)
    return len(ids) - len(set(ids))

if __name__ == "__main__":
    ulid_now()
    forked, spawned = duplicates("fork"), duplicates("spawn")
    print("Duplicates among 100,000 ULIDs of four workers:", forked, "if they are forked,", spawned, "if not")
    sys.exit(0 if forked and not spawned else "This is not what the top of the script says.")
PYTHON
timeout 200 python/bin/python finding.py
