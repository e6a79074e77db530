"""etcd, kube-apiserver and kube-controller-manager. They listen only in the network namespace of the test."""
import json, os, secrets, ssl, urllib.request

import containers
from harness import wait_for

SERVER = "https://127.0.0.1:6443"
TOKEN = secrets.token_hex()
# Like the kubelet's probes, the test does not verify certificates.
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.check_hostname = False
TLS.verify_mode = ssl.CERT_NONE


def api(path, method="GET", body=None):
    """Sends a request for a core resource in the default namespace."""
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": content_type}
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"{SERVER}/api/v1/namespaces/default/{path}", data, headers, method=method)
    with urllib.request.urlopen(request, context=TLS, timeout=60) as response:
        return json.load(response)


def responds(url):
    try:
        with urllib.request.urlopen(url, context=TLS, timeout=4):
            return True
    except OSError:
        return False


def start():
    os.environ["KUBECONFIG"] = "/run/kubeconfig"
    containers.shell(f"""openssl genrsa -out /run/accounts.key
        echo {TOKEN},admin,admin,system:masters > /run/tokens.csv
        kubectl config set-cluster test --server={SERVER} --insecure-skip-tls-verify
        kubectl config set-credentials test --token={TOKEN}
        kubectl config set-context test --cluster=test --user=test
        kubectl config use-context test""")
    containers.spawn("etcd", ["etcd", "--data-dir=/run/etcd"])
    containers.spawn("kube-apiserver", """kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=/run/apiserver
        --advertise-address=10.0.0.254 --service-cluster-ip-range=10.1.0.0/24 --token-auth-file=/run/tokens.csv
        --authorization-mode=RBAC --service-account-issuer=test --service-account-key-file=/run/accounts.key
        --service-account-signing-key-file=/run/accounts.key""".split())
    wait_for("kube-apiserver", lambda: responds(f"{SERVER}/readyz"), 0.5)
    containers.spawn("kube-controller-manager", """kube-controller-manager --kubeconfig=/run/kubeconfig
        --leader-elect=false --secure-port=0
        --controllers=statefulset,job,garbagecollector,serviceaccount,pvc-protection,disruption""".split())
    wait_for("kube-controller-manager", lambda: api("serviceaccounts")["items"], 0.5)
    containers.shell("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
