{{- $labels := include "sequor.labels" (list . "pre-upgrade") -}}
# A StatefulSet with parallel pods can replace its last pod while another one is down, which would end the quorum. So an
# upgrade starts only if all brokers are ready, and if the new image runs.
# See findings/statefulset-update-stops-a-second-pod.sh.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-pre-upgrade
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "sequor.pod" (list . .Values.backup) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: status
          image: {{ include "sequor.image" . }}
          args: [status, "--wait={{ .Values.preUpgradeWait }}"]
          env:
            - { name: SEQUOR_CONTEXT, value: /etc/sequor/client/backup.toml }
          resources: {{ toJson .Values.backup.resources }}
          securityContext: {{ include "sequor.containerSecurity" . }}
          volumeMounts:
            - { name: client, mountPath: /etc/sequor/client, readOnly: true }
      volumes:
        - name: client
          secret: { secretName: {{ .Release.Name }}-backup, defaultMode: 0440 }
