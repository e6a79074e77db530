#!/usr/bin/env bash
# Kubernetes: the rolling update of a parallel StatefulSet deletes a ready pod while another pod is down
#
# Seen with  kube-apiserver and kube-controller-manager 1.34.3, with the default feature gates. The script sets the
#            status of the pods in place of a kubelet. Needs root, for a network namespace.
# Expected   A rolling update keeps at most one of three pods unavailable, as it does with `OrderedReady`.
# Seen       With `podManagementPolicy: Parallel`, the controller ignores the pods with lower ordinals:
#              OrderedReady: ready pods before the update: 2, after: 2
#              Parallel: ready pods before the update: 2, after: 1
# Matters    A replicated service needs `Parallel` if no pod is ready without a quorum. The update ends that quorum.
# Do         Check that all pods are ready before you change the template, for example in a pre-upgrade hook.
set -euo pipefail
if [ $$ != 1 ]; then
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  script=$(realpath "$0")
  cd "$work"
  micromamba create -qy -p "$work/conda" -c conda-forge kubernetes-{server,client}=1.34.3
  mkdir -p lists/partial
  echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
  apt-get -qq -c apt.conf update
  apt-get -qq -c apt.conf download etcd-server='3.4.23-*'
  dpkg -x etcd-server*.deb debian
  HOME=$work KUBECONFIG=$work/config PATH=$work/conda/bin:$work/debian/usr/bin:$PATH \
    timeout -s KILL 300 unshare --net --pid --kill-child --mount-proc "$script"
  exit
fi

wait_for() { until "$@" > /dev/null 2>&1; do sleep 1; done; }
ip link set lo up
openssl genrsa -out key
echo secret,admin,admin,system:masters > tokens
cat > config << END
current-context: test
contexts: [{ name: test, context: { cluster: test, user: test } }]
clusters: [{ name: test, cluster: { server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true } }]
users: [{ name: test, user: { token: secret } }]
END
etcd &> etcd.log &
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=. --advertise-address=10.9.0.1 --token-auth-file=tokens \
  --service-account-issuer=test --service-account-{key,signing-key}-file=key &> apiserver.log &
wait_for kubectl get --raw /readyz
kube-controller-manager --kubeconfig=config --leader-elect=false --controllers=statefulset,serviceaccount &> log &

set_ready() {
  wait_for kubectl patch pod "$1" --subresource=status \
    --patch "status: { phase: Running, conditions: [{ type: Ready, status: '$2' }] }"
}
wait_for_status() { kubectl wait "statefulset/$name" --for="jsonpath={.status.$1}=$2" > /dev/null; }
ready_pods() { kubectl get pods --selector "app=$name" --output yaml | grep -c 'status: "True"'; }

results=
for policy in OrderedReady Parallel; do
  name=${policy,,}
  kubectl create --filename - > /dev/null << END
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: $name }
spec:
  replicas: 3
  podManagementPolicy: $policy
  selector: { matchLabels: { app: $name } }
  template:
    metadata: { labels: { app: $name } }
    spec: { containers: [{ name: app, image: "app:1" }] }
END
  for n in 0 1 2; do set_ready "$name-$n" True; done
  wait_for_status readyReplicas 3
  set_ready "$name-0" False
  wait_for_status readyReplicas 2
  before=$(ready_pods)
  kubectl set image "statefulset/$name" app=app:2 > /dev/null
  wait_for_status observedGeneration 2
  after=$(ready_pods)
  echo "$policy: ready pods before the update: $before, after: $after"
  results+=" $before $after"
done
[ "$results" = " 2 2 2 1" ] || { echo "changed"; exit 1; }
echo reproduced
