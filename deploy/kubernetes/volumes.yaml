# The CSI driver (docs/kubernetes.md), which provides volumes for pods. The servers may run in Kubernetes (cluster.yaml) or
# elsewhere: the ConfigMap and the Secret `firefly` say where.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: fs3.firefly
spec:
  attachRequired: false
  podInfoOnMount: false
  # The driver applies fsGroup. With any other policy, a kubelet may rewrite the group and mode of every file in a volume.
  fsGroupPolicy: None
  volumeLifecycleModes: [Persistent]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: firefly
provisioner: fs3.firefly
reclaimPolicy: Delete
---
# The mount of each node, which backs all its volumes. It has its own pod, so that volumes survive a driver restart.
# To upgrade it, delete the pod. Drain the node first, because programs lose their open files.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: mount
  namespace: firefly
spec:
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: firefly-mount}
  template:
    metadata:
      labels: {app: firefly-mount}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 60
      # The mount reads the supplementary groups of callers in other pods, fsGroup among them, from /proc.
      hostPID: true
      tolerations:
        - {operator: Exists}
      containers:
        - name: mount
          image: firefly:0.6.0
          # Pods have their own UIDs, so even a mount with a user's key must admit them all.
          args: [--state, /etc/firefly, fs, mount, --foreground, --allow-other, /var/lib/kubelet/plugins/fs3.firefly/mount]
          securityContext: {privileged: true}
          volumeMounts:
            - {name: plugin, mountPath: /var/lib/kubelet/plugins/fs3.firefly, mountPropagation: Bidirectional}
            # Mounted as single files, because the process writes to their directory.
            - {name: settings, mountPath: /etc/firefly/cluster.toml, subPath: cluster.toml}
            - {name: secret, mountPath: /etc/firefly/secret, subPath: secret}
      volumes:
        - name: plugin
          hostPath: {path: /var/lib/kubelet/plugins/fs3.firefly, type: DirectoryOrCreate}
        - name: settings
          configMap: {name: firefly}
        - name: secret
          secret: {secretName: firefly, defaultMode: 0400}
---
# The node plugin, which mounts volumes into pods. It holds no secret.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: volumes-node
  namespace: firefly
spec:
  selector:
    matchLabels: {app: firefly-volumes-node}
  template:
    metadata:
      labels: {app: firefly-volumes-node}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - {operator: Exists}
      containers:
        - name: driver
          image: firefly:0.6.0
          args:
            - csi
            - --socket=/var/lib/kubelet/plugins/fs3.firefly/csi.sock
            - --mount=/var/lib/kubelet/plugins/fs3.firefly/mount
            - --node=$(NODE)
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.13.0
          args:
            - --csi-address=/plugin/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/fs3.firefly/csi.sock
          volumeMounts:
            - {name: plugin, mountPath: /plugin}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: plugin
          hostPath: {path: /var/lib/kubelet/plugins/fs3.firefly, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
---
# The controller, which creates and deletes volumes.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: volumes
  namespace: firefly
spec:
  replicas: 1
  selector:
    matchLabels: {app: firefly-volumes}
  template:
    metadata:
      labels: {app: firefly-volumes}
    spec:
      enableServiceLinks: false
      serviceAccountName: volumes
      # One user for the whole pod, because only the driver's user may call it.
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532}
      containers:
        - name: driver
          image: firefly:0.6.0
          args: [--state, /etc/firefly, csi, --socket=/run/csi/csi.sock]
          securityContext: &least
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
            - {name: settings, mountPath: /etc/firefly}
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.2.0
          args: [--csi-address=/run/csi/csi.sock, --leader-election]
          securityContext: *least
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
      volumes:
        - name: socket
          emptyDir: {}
        - name: settings
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: firefly, items: [{key: cluster.toml, path: cluster.toml}]}
              - secret: {name: firefly, items: [{key: secret, path: secret}]}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: volumes
  namespace: firefly
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: firefly-volumes
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch, update, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattachments]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: firefly-volumes
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: firefly-volumes}
subjects:
  - {kind: ServiceAccount, name: volumes, namespace: firefly}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: volumes
  namespace: firefly
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: volumes
  namespace: firefly
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: volumes}
subjects:
  - {kind: ServiceAccount, name: volumes, namespace: firefly}
