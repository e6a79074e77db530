{{- /* Helm ignores unknown values, so an operator could believe that this one deletes records. */}}
{{- if .Values.retention }}
  {{- fail "remove the value retention: the cluster stores it. Use `sequor retention set`" }}
{{- end }}

{{- range $component := list "broker" "backup" }}
  {{- $size := toString (get $.Values $component).volumeSize }}
  {{- if not (regexMatch "^[1-9][0-9]*[MGT]i?$" $size) }}
    {{- fail (printf "set %s.volumeSize to a whole number with a unit, such as 40Gi" $component) }}
  {{- end }}
{{- end }}

{{- if and .Values.maintenance .Release.IsUpgrade }}
  {{- fail "maintenance stops all brokers: run `helm uninstall`, which keeps the volumes, and then `helm install`" }}
{{- end }}

{{- /* A pod's revision label is the name of its StatefulSet and a hash, and has at most 63 characters. */}}
{{- if gt (len .Release.Name) 44 }}
  {{- fail "choose a release name of at most 44 characters" }}
{{- end }}

{{- if kindIs "float64" .Values.image.tag }}
  {{- fail "put image.tag in quotes, because Helm changes the digits of a number" }}
{{- end }}
