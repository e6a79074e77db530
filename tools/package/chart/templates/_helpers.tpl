{{/* The labels and the selector of a component. Takes (list $ COMPONENT). */}}
{{- define "sequor.labels" -}}
{{ dict "app.kubernetes.io/name" "sequor"
        "app.kubernetes.io/instance" (first .).Release.Name
        "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{- define "sequor.image" -}}
{{ required "set image.repository to the repository that has sequor's image" .Values.image.repository -}}
:{{ .Values.image.tag | default .Chart.Version }}
{{- end }}

{{/* The fields that all pods share. Takes (list $ VALUES_OF_THE_COMPONENT). */}}
{{- define "sequor.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson (first .).Values.image.pullSecrets }}
nodeSelector: {{ toJson (last .).nodeSelector }}
tolerations: {{ toJson (last .).tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "sequor.containerSecurity" -}}
{ allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
{{- end }}

{{/* An idle container that has the pod's volume at /volume. */}}
{{- define "sequor.toolbox" -}}
- name: toolbox
  image: {{ .Values.toolboxImage }}
  command: [sh, -c, "trap exit TERM; while true; do sleep 3600 & wait; done"]
  resources:
    requests: { cpu: 10m, memory: 16Mi }
  securityContext: {{ include "sequor.containerSecurity" . }}
  volumeMounts:
    - { name: data, mountPath: /volume }
{{- end }}

{{/* The volume of each pod, which outlives the release. Takes the values of the component. */}}
{{- define "sequor.volumeClaim" -}}
persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .storageClass }}
      storageClassName: {{ . }}
      {{- end }}
      resources:
        requests: { storage: {{ .volumeSize }} }
{{- end }}
