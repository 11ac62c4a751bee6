# The file system's servers: one manager, metadata server and scheduler, and three storage servers with two replicas.
# Create the secret first (docs/kubernetes.md). A second cluster needs another namespace, below and in the addresses, and
# another `cluster_id`.
apiVersion: v1
kind: Namespace
metadata:
  name: firefly
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: firefly
  namespace: firefly
data:
  # For commands and mounts, anywhere in the Kubernetes cluster.
  cluster.toml: |
    cluster_id = "6b756265726e65746573000000000001"
    manager = "control-0.control.firefly:7400"
    scheduler = "control-0.control.firefly:7401"
  # One file for each pod.
  control-0.toml: |
    cluster_id = "6b756265726e65746573000000000001"
    secret_file = "/etc/firefly/secret"

    [manager]
    data_dir = "/var/lib/firefly/manager"
    listen = "0.0.0.0:7400"
    advertise = "control-0.control.firefly:7400"
    [manager.settings]
    storage_nodes = [3, 4, 5]    # read at the first start
    replication = 2              # read at the first start

    [scheduler]
    data_dir = "/var/lib/firefly/scheduler"
    listen = "0.0.0.0:7401"
    advertise = "control-0.control.firefly:7401"

    [meta]
    data_dir = "/var/lib/firefly/meta"
    node_id = 2
    listen = "0.0.0.0:7402"
    manager = "control-0.control.firefly:7400"
    [meta.settings]
    advertise = "control-0.control.firefly:7402"
    root_uid = 0
    root_gid = 0
  storage-0.toml: |
    cluster_id = "6b756265726e65746573000000000001"
    secret_file = "/etc/firefly/secret"

    [storage]
    data_dir = "/var/lib/firefly/storage"
    node_id = 3
    listen = "0.0.0.0:7403"
    advertise = "storage-0.storage.firefly:7403"
    manager = "control-0.control.firefly:7400"

    [metrics]
    listen = "0.0.0.0:7600"
  storage-1.toml: |
    cluster_id = "6b756265726e65746573000000000001"
    secret_file = "/etc/firefly/secret"

    [storage]
    data_dir = "/var/lib/firefly/storage"
    node_id = 4
    listen = "0.0.0.0:7403"
    advertise = "storage-1.storage.firefly:7403"
    manager = "control-0.control.firefly:7400"

    [metrics]
    listen = "0.0.0.0:7600"
  storage-2.toml: |
    cluster_id = "6b756265726e65746573000000000001"
    secret_file = "/etc/firefly/secret"

    [storage]
    data_dir = "/var/lib/firefly/storage"
    node_id = 5
    listen = "0.0.0.0:7403"
    advertise = "storage-2.storage.firefly:7403"
    manager = "control-0.control.firefly:7400"

    [metrics]
    listen = "0.0.0.0:7600"
---
# DNS names for the pods, including those that are not ready: a storage server must be reachable to resync.
apiVersion: v1
kind: Service
metadata:
  name: control
  namespace: firefly
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: firefly-control}
  ports:
    - {name: manager, port: 7400}
    - {name: scheduler, port: 7401}
    - {name: meta, port: 7402}
---
apiVersion: v1
kind: Service
metadata:
  name: storage
  namespace: firefly
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: firefly-storage}
  ports:
    - {name: storage, port: 7403}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: control
  namespace: firefly
spec:
  serviceName: control
  replicas: 1
  selector:
    matchLabels: {app: firefly-control}
  template:
    metadata:
      labels: {app: firefly-control}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532}
      containers:
        - name: servers
          image: firefly:0.6.0
          args: [serve, --config, /etc/firefly/$(POD).toml]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: manager, containerPort: 7400}
            - {name: scheduler, containerPort: 7401}
            - {name: meta, containerPort: 7402}
          readinessProbe:
            tcpSocket: {port: meta}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: "1", memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/firefly}
            - {name: settings, mountPath: /etc/firefly}
      volumes:
        - name: settings
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: firefly}
              - secret: {name: firefly}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: storage
  namespace: firefly
spec:
  serviceName: storage
  # To add a server: add its file above, then run `ff fs node add 6; ff fs rebalance`.
  replicas: 3
  # A server may need its peers to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: firefly-storage}
  template:
    metadata:
      labels: {app: firefly-storage}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # The default profile blocks io_uring, without which the server falls back to blocking writes.
        seccompProfile: {type: Unconfined}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: firefly-storage}
      containers:
        - name: server
          image: firefly:0.6.0
          args: [serve, --config, /etc/firefly/$(POD).toml]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # The failure domain. Replicas are placed on different hosts.
            - name: FIREFLY_HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          ports:
            - {name: storage, containerPort: 7403}
            - {name: metrics, containerPort: 7600}
          # It fails while the server's targets resync, so rollouts and node drains wait for complete replicas.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: "1", memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/firefly}
            - {name: settings, mountPath: /etc/firefly}
      volumes:
        - name: settings
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: firefly}
              - secret: {name: firefly}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
---
# Node drains may evict only one replica at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: storage
  namespace: firefly
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: firefly-storage}
