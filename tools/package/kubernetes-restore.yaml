# Restores one broker of kubernetes.yaml into a new volume, from the standard input. docs/install.md has the commands,
# which put the broker's id in place of `number`. Each volume must be usable on a different node.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-sequor-number
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 20Gi }
---
apiVersion: v1
kind: Pod
metadata:
  name: sequor-restore-number
  labels: { app: sequor-restore }
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: restore
      image: sequor:0.1.0
      args: [restore, "-", /var/lib/sequor/broker-number, --plan, /etc/sequor]
      stdin: true
      stdinOnce: true
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: data, mountPath: /var/lib/sequor }
        - { name: plan, mountPath: /etc/sequor, readOnly: true }
  volumes:
    - name: data
      persistentVolumeClaim: { claimName: data-sequor-number }
    - name: plan
      secret: { secretName: sequor-restore, defaultMode: 0440 }
