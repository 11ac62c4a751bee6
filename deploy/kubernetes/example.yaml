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
  securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
  containers:
    - name: trainer
      image: debian:12
      command: [sh, -c, "date >> /scratch/log; ls /images; sleep infinity"]
      volumeMounts:
        # With HostToContainer, the running container regains its volumes after the node's mount pod is replaced.
        - {name: scratch, mountPath: /scratch, mountPropagation: HostToContainer}
        - {name: images, mountPath: /images, mountPropagation: HostToContainer}
  volumes:
    - name: scratch
      persistentVolumeClaim: {claimName: scratch}
    - name: images
      persistentVolumeClaim: {claimName: images}
