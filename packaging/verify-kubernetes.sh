#!/usr/bin/env bash
# Checks kubernetes/esker.yaml without a container engine.
#
#   packaging/verify-kubernetes.sh BINARY
#
# A real API server validates the manifest, under the "restricted" Pod Security Standard. Then the
# pods' command lines run as three processes, each with its own network, and answer the probes.
# Needs root, iproute2, curl, openssl, etcd, kube-apiserver and kubectl. Everything runs in
# namespaces of its own, with no route to any other host.
set -Eeuo pipefail

fail() {
    echo "esker: $*" >&2
    exit 1
}

[[ $# == 1 && -f $1 && -x $1 ]] || fail "usage: packaging/verify-kubernetes.sh BINARY"
((EUID == 0)) || fail "network namespaces need root"
for tool in ip curl openssl etcd kube-apiserver kubectl; do
    command -v "$tool" >/dev/null || fail "$tool is missing"
done
# As process 1 of a namespace, the script takes every process with it when it ends.
(($$ == 1)) || exec unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$@"

readonly NAMESPACE=default SUBNET=192.0.2 TIMEOUT_SECONDS=120
binary=$(realpath "$1")
manifest=$(realpath "$(dirname "${BASH_SOURCE[0]}")/kubernetes/esker.yaml")
work=$(mktemp -d)
trap 'kill -KILL $(jobs -p) 2>/dev/null || true; wait 2>/dev/null; rm -rf "$work"' EXIT
trap 'echo "esker: line $LINENO failed: $BASH_COMMAND" >&2; tail -n 5 "$work"/*.log >&2' ERR
cd "$work"
chmod 755 .

await() {
    local deadline=$((SECONDS + TIMEOUT_SECONDS))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || return 1
        sleep 0.2
    done
}

kube() {
    kubectl --kubeconfig /dev/null --cache-dir cache --server https://127.0.0.1:6443 \
        --certificate-authority certs/apiserver.crt --token verify --namespace "$NAMESPACE" "$@"
}

pod_spec() {
    kube get statefulset esker -o "jsonpath={.spec.template.spec.$1}"
}

start_api_server() {
    etcd --data-dir etcd --unsafe-no-fsync >etcd.log 2>&1 &
    openssl genrsa -out accounts.key 2048 2>/dev/null
    echo verify,verify,verify,system:masters >tokens.csv
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 \
        --advertise-address "$SUBNET.1" --cert-dir certs --token-auth-file tokens.csv \
        --service-cluster-ip-range 10.0.0.0/24 --service-account-issuer verify \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
        >apiserver.log 2>&1 &
    await kube get --raw /readyz
    await kube get namespace "$NAMESPACE"
}

# Gives the pod with this ordinal a network, a name and a volume.
create_pod() {
    ip netns add "esker-$1"
    ip link add "veth$1" master pods up type veth peer name eth0 netns "esker-$1"
    ip -n "esker-$1" address add "$SUBNET.1$1/24" dev eth0
    ip -n "esker-$1" link set eth0 up
    ip -n "esker-$1" link set lo up
    echo "$SUBNET.1$1 esker-$1.esker.$NAMESPACE.svc" >>hosts
    install -d -o "$user" "volume-$1"
    # A new ext4 volume is not empty.
    mkdir -m 700 "volume-$1/lost+found"
}

start_pod() {
    local words=${arguments//\$(POD)/esker-$1}
    words=${words//\$(NAMESPACE)/$NAMESPACE}
    words=${words//\$(NODE)/machine-$1}
    words=${words//\/etc\/esker-certs/node}
    words=${words//\/var\/lib\/esker/volume-$1}
    read -ra words <<<"${words//\/etc\/esker/.}"
    ip netns exec "esker-$1" setpriv --reuid "$user" --regid "$user" --clear-groups \
        ./esker "${words[@]}" >>"esker-$1.log" 2>&1 &
    pids[$1]=$!
}

is_live() {
    curl --silent --fail --noproxy '*' --max-time 5 "http://$SUBNET.1$1:$probe_port$liveness_path" >/dev/null
}

readiness() {
    curl --silent --noproxy '*' --max-time 5 --output /dev/null --write-out '%{http_code}' \
        "http://$SUBNET.1$1:$probe_port$readiness_path"
}

is_ready() {
    [[ $(readiness "$1") == 200 ]]
}

is_replicated() {
    ./esker region list | awk 'NR > 1 && !/, [0-9]+, [0-9]+$/ { exit 1 }'
}

ip link set lo up
ip link add pods up type bridge
ip address add "$SUBNET.1/24" dev pods
mount -t tmpfs tmpfs /run
echo '127.0.0.1 localhost' >hosts
mount --bind hosts /etc/hosts
install "$binary" esker

start_api_server
kube label namespace "$NAMESPACE" pod-security.kubernetes.io/warn=restricted
kube apply --validate=strict --warnings-as-errors -f "$manifest"
arguments=$(pod_spec 'containers[0].args[*]')
liveness_path=$(pod_spec 'containers[0].livenessProbe.httpGet.path')
readiness_path=$(pod_spec 'containers[0].readinessProbe.httpGet.path')
port=$(pod_spec 'containers[0].ports[0].containerPort')
probe_port=$(pod_spec 'containers[0].ports[1].containerPort')
user=$(pod_spec securityContext.runAsUser)
kube get configmap esker -o 'jsonpath={.data.esker\.toml}' >esker.toml
echo "verify: the API server accepts the manifest"

export ESKER_CERTS_DIR=ca
./esker cert create-ca >/dev/null
./esker cert create-node "*.esker.$NAMESPACE.svc" --out node >/dev/null
./esker cert create-client admin --role admin >/dev/null
kube create secret generic esker-certs --from-file node
chown -R "$user" node

pids=()
for pod in 0 1 2; do create_pod "$pod"; done
start_pod 0
await is_live 0
[[ $(readiness 0) == 503 ]]
echo "verify: a pod that waits for the others is live and not ready"

start_pod 1
start_pod 2
for pod in 0 1 2; do await is_ready "$pod"; done
export ESKER_PLACEMENT=esker-0.esker.$NAMESPACE.svc:$port
await is_replicated
./esker kv put hello world
for pod in 2 1 0; do
    kill "${pids[pod]}"
    wait "${pids[pod]}"
    start_pod "$pod"
    await is_ready "$pod"
    [[ $(./esker kv get hello) == world ]]
done
./esker store list
echo "verify: three pods form a cluster and survive a rolling restart"
