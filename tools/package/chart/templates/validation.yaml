{{- /* Rejects a retention that the volumes cannot hold. Each broker checks its real file system again. */}}
{{- $retention := toString .Values.retention }}
{{- if not (regexMatch "^(forever|[1-9][0-9]*[hd]|([1-9][0-9]*[hd],)?[1-9][0-9]*[MGT]i?B)$" $retention) }}
  {{- fail "set retention to forever, an age such as 30d, a size such as 20GB, or both, as in 30d,20GB" }}
{{- end }}

{{- $keepBytes := include "sequor.bytes" (regexFind "[0-9]+[MGT]i?B" $retention) | int64 }}
{{- /* The first two terms of the formula in docs/storage.md. */}}
{{- $logBytes := div (mul $keepBytes 5) 4 }}
{{- $segmentBytes := div $keepBytes 16 | max 8388608 | min 67108864 }}
{{- $required := dict "broker" (add $logBytes (mul 8 $segmentBytes))
                      "backup" (mul $logBytes (add1 .Values.backup.keep)) }}
{{- range $component, $bytes := $required }}
  {{- $size := toString (get $.Values $component).volumeSize }}
  {{- if not (regexMatch "^[1-9][0-9]*[MGT]i?$" $size) }}
    {{- fail (printf "set %s.volumeSize to a whole number with a unit, such as 40Gi" $component) }}
  {{- else if lt (include "sequor.bytes" $size | int64) $bytes }}
    {{- fail (printf "%s.volumeSize is %s, but the retention %s needs at least %dGi"
                     $component $size $retention (div $bytes 1073741824 | add1)) }}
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
