{{- $name := printf "%s-backup" .Release.Name }}
{{- $labels := include "sequor.labels" (list . "backup") -}}
# Unlike a CronJob, this pod is always there to copy a backup out of its volume.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $name }}
  ordinals: { start: 1 }
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  {{- include "sequor.volumeClaim" .Values.backup | nindent 2 }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {{ toJson .Values.backup.podAnnotations }}
    spec:
      {{- include "sequor.pod" (list . .Values.backup) | nindent 6 }}
      # As process 1, `sequor backup` would ignore SIGTERM. It is safe to kill.
      terminationGracePeriodSeconds: 1
      containers:
        {{- include "sequor.toolbox" . | nindent 8 }}
      {{- if not .Values.maintenance }}
        - name: backup
          image: {{ include "sequor.image" . }}
          args: [backup, /volume, "--every={{ .Values.backup.every }}", "--keep={{ .Values.backup.keep }}"]
          env:
            - { name: SEQUOR_CONTEXT, value: /etc/sequor/client/backup.toml }
          resources: {{ toJson .Values.backup.resources }}
          securityContext: {{ include "sequor.containerSecurity" . }}
          volumeMounts:
            - { name: data, mountPath: /volume }
            - { name: client, mountPath: /etc/sequor/client, readOnly: true }
      volumes:
        - name: client
          secret: { secretName: {{ $name }}, defaultMode: 0440 }
      {{- end }}
