# sheepfs for Kubernetes. The driver itself is the service sheepfs-csi of each host; these are the
# standard sidecars that call it, and a StorageClass. See docs/guide/kubernetes.md.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.sheepfs
spec:
  # The disk's lock decides which host has it.
  attachRequired: false
  fsGroupPolicy: File
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: sheepfs
provisioner: csi.sheepfs
allowVolumeExpansion: true
parameters:
  csi.storage.k8s.io/fstype: ext4
---
apiVersion: v1
kind: Namespace
metadata:
  name: sheepfs
  labels:
    # For the hostPath of the driver's socket.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sidecars
  namespace: sheepfs
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sheepfs-sidecars
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, update, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [update, patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create, update, patch]
  - apiGroups: [""]
    resources: [nodes, pods]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattachments, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents, volumesnapshotcontents/status]
    verbs: [get, list, watch, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sheepfs-sidecars
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: sheepfs-sidecars}
subjects:
  - {kind: ServiceAccount, name: sidecars, namespace: sheepfs}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: leader-election
  namespace: sheepfs
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: leader-election
  namespace: sheepfs
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: leader-election}
subjects:
  - {kind: ServiceAccount, name: sidecars, namespace: sheepfs}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sidecars
  namespace: sheepfs
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: sheepfs-sidecars}
  template:
    metadata:
      labels: {app.kubernetes.io/name: sheepfs-sidecars}
    spec:
      serviceAccountName: sidecars
      # Only root may use the socket.
      securityContext: {runAsUser: 0}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: sheepfs-sidecars}
      volumes:
        - name: driver
          # The directory, because a restarted driver makes a new socket.
          hostPath: {path: /var/lib/kubelet/plugins/csi.sheepfs, type: Directory}
      containers:
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.1.0
          # Its 100 workers by default could take all 64 threads of the driver from kubelet.
          args: [--csi-address=/driver/csi.sock, --leader-election, --timeout=60s, --worker-threads=10]
          volumeMounts: &socket
            - {name: driver, mountPath: /driver}
          securityContext: &unprivileged
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v1.12.0
          args: [--csi-address=/driver/csi.sock, --leader-election, --timeout=60s]
          volumeMounts: *socket
          securityContext: *unprivileged
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.1.0
          args: [--csi-address=/driver/csi.sock, --leader-election, --timeout=60s]
          volumeMounts: *socket
          securityContext: *unprivileged
