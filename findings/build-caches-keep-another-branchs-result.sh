#!/usr/bin/env bash
# Turborepo, Nx and Wireit: after a change of branches during a build, the cache holds the wrong result for good
#
# Seen with  turbo 2.11.14, nx 24.1.1, wireit 0.15.0. Needs Node with npm, and git.
# Expected   The tools keep the result of a build, and use it again when all files are as they were. If the files change during
#            the build, its result is not kept, or belongs to the new files.
# Seen       They note what the files are like, start the build, and keep its result for the files that they have noted. The
#            build has read other files. "git switch" during a build is enough: main then has the prices of the sale.
# Matters    Each later build of main takes the wrong result from the cache and reports success, also after the result was
#            deleted. If the cache is shared, this is so for colleagues and for the deployment, too.
# Do         Build what is deployed from a fresh copy, without a cache that people's machines can write to. To get rid of a wrong
#            result, use "turbo run build --force" or "nx reset", or delete the folder .wireit.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
mkdir page
cat > package.json << 'JSON'
{ "name": "shop", "private": true, "workspaces": ["page"], "packageManager": "npm@10.0.0",
  "devDependencies": { "turbo": "2.11.14", "nx": "24.1.1", "wireit": "0.15.0" } }
JSON
# The build takes a moment before it reads the price. "started" says that it runs.
cat > page/package.json << 'JSON'
{ "name": "page", "version": "1.0.0",
  "scripts": { "build": "touch ../started; sleep 3; mkdir -p dist; cp price dist/page", "build-with-wireit": "wireit" },
  "wireit": { "build-with-wireit": { "command": "npm run build", "files": ["price"], "output": ["dist/**"] } } }
JSON
echo '{ "tasks": { "build": { "outputs": ["dist/**"] } } }' > turbo.json
echo '{ "targetDefaults": { "build": { "cache": true, "outputs": ["{projectRoot}/dist"] } } }' > nx.json
printf '%s\n' node_modules dist started log .npm .nx .turbo .wireit > .gitignore
npm install --silent
export HOME="$work" PATH="$work/node_modules/.bin:$PATH" TURBO_TELEMETRY_DISABLED=1 NX_DAEMON=false NX_NO_CLOUD=true
git config --global user.name me
git config --global user.email me@example.com
git init -q -b main
echo 100 > page/price
git add .
git commit -qm 'The page'
git switch -qc sale
echo 50 > page/price
git commit -qam 'The sale'

unexpected=0
for build in 'turbo run build' 'nx run page:build' 'npm run --workspace=page build-with-wireit'; do
  git switch -q main
  rm -rf started page/dist
  timeout 60 $build > log 2>&1 & process=$!
  timeout 30 sh -c 'until [ -e started ]; do sleep 0.1; done'
  git switch -q sale
  wait "$process" || { cat log; exit 1; }
  git switch -q main
  rm -rf page/dist
  timeout 60 $build > log 2>&1 || { cat log; exit 1; }
  echo "$build: the price is $(cat page/price), and the page says $(cat page/dist/page)"
  [ "$(cat page/dist/page)" = 50 ] || unexpected=1
done
[ "$unexpected" = 0 ] || { echo "This is not what the top of the script says."; exit 1; }
