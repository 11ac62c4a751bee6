# A new volume that pods on all nodes share, and a pod that writes to it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: scratch
spec:
  storageClassName: firefly
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Ti}
---
# An existing directory of the file system, /data/images, mounted read-only.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: images
spec:
  capacity: {storage: 1Ti}
  accessModes: [ReadOnlyMany]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: ""
  csi: {driver: fs3.firefly, volumeHandle: /data/images, readOnly: true}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: images
spec:
  storageClassName: ""
  volumeName: images
  accessModes: [ReadOnlyMany]
  resources:
    requests: {storage: 1Ti}
---
apiVersion: v1
kind: Pod
metadata:
  name: trainer
spec:
  # OnRootMismatch: Kubernetes checks only the volume's root directory at each start, not every file.
  securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
  containers:
    - name: trainer
      image: debian:12
      command: [sh, -c, "date >> /scratch/log; ls /images; sleep infinity"]
      volumeMounts:
        # Lets the container see its volumes again after its node's mount is restarted.
        - {name: scratch, mountPath: /scratch, mountPropagation: HostToContainer}
        - {name: images, mountPath: /images, mountPropagation: HostToContainer}
  volumes:
    - name: scratch
      persistentVolumeClaim: {claimName: scratch}
    - name: images
      persistentVolumeClaim: {claimName: images}
