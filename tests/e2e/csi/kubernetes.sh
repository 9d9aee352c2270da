#!/usr/bin/env bash
# kubernetes.sh DIRECTORY PATH...: the first process of a Kubernetes of one host, in namespaces of
# its own. DIRECTORY has its settings and gets its logs. It needs the mounts that the PATHs lie in.
set -euo pipefail
cd "$1"
shift
# Copies of other tests' mounts would keep their devices, and kubelet would poll them.
awk '$5 ~ "^/(tmp|var|mnt)/" { print $5 }' /proc/self/mountinfo | tac | while read -r escaped; do
    printf -v mount %b "$escaped"
    for path in "$@"; do
        [[ $path/ != "$mount"/* ]] || continue 2
    done
    umount --lazy --no-canonicalize --no-mtab "$mount" 2>/dev/null || true
done
for directory in /run /var/lib /var/log; do
    mount --no-mtab -t tmpfs tmpfs "$directory"
done
hostname host-a
ip link set lo up
ip address add 10.0.0.1/32 dev lo

# kubelet insists on these, and the machine's own settings must stay.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    [ ! -e "/proc/sys/${setting%=*}" ] || mount --bind "$file" "/proc/sys/${setting%=*}"
done

# A program that gives up on an overloaded machine is started again, as systemd would.
serve() {
    while :; do
        "$@" >>"$1.log" 2>&1 || sleep 1
    done &
}

serve etcd --data-dir /var/lib/etcd --logger zap
serve kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir /var/lib/certificates \
    --advertise-address 10.0.0.1 --service-cluster-ip-range 10.1.0.0/24 \
    --token-auth-file tokens.csv --service-account-issuer test \
    --service-account-key-file key.pem --service-account-signing-key-file key.pem \
    --disable-admission-plugins ServiceAccount --enable-priority-and-fairness=false \
    --endpoint-reconciler-type none --watch-cache=false
serve containerd --config containerd.toml
until ctr --namespace k8s.io images import --snapshotter native image.tar; do
    sleep 1
done
# Until the test has seen the API server answer, kubelet would only retry and back off.
read -r _ <start-kubelet
serve kubelet --config kubelet.json --kubeconfig kubeconfig.json --root-dir "$PWD/kubelet" \
    --cert-dir /var/lib/certificates --node-ip 10.0.0.1
wait
