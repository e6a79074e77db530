{{- $name := printf "%s-gateway" .Release.Name }}
{{- $labels := include "sequor.labels" (list . "gateway") }}
{{- $host := .Values.gateway.advertisedHost | default (printf "$(POD_NAME).%s.%s.svc" $name .Release.Namespace) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  clusterIP: None
  selector: {{ $labels }}
  ports:
    - { name: https, port: 4437 }
    - { name: kafka, port: 9092 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
# Gateways store nothing, but Kafka clients need a host name for each one.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $name }}
  replicas: {{ ternary 0 .Values.gateway.replicas .Values.maintenance }}
  ordinals: { start: 1 }
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {{ toJson .Values.gateway.podAnnotations }}
    spec:
      {{- include "sequor.pod" (list . .Values.gateway) | nindent 6 }}
      containers:
        - name: gateway
          image: {{ include "sequor.image" . }}
          args:
            - gateway
            - --listen=0.0.0.0:4437
            - --advertise=https://{{ $host }}:4437
            - --kafka-listen=0.0.0.0:9092
            - --kafka-advertise={{ $host }}:9092
            - --tls-cert=/etc/sequor/tls/tls.crt
            - --tls-key=/etc/sequor/tls/tls.key
            - --bearer-tokens=/etc/sequor/tokens/tokens
            {{- range .Values.gateway.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - { name: SEQUOR_CONTEXT, value: /etc/sequor/client/gateway.toml }
          ports:
            - { name: https, containerPort: 4437 }
            - { name: kafka, containerPort: 9092 }
          readinessProbe:
            httpGet: { path: /readyz, port: https, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 4
          resources: {{ toJson .Values.gateway.resources }}
          securityContext: {{ include "sequor.containerSecurity" . }}
          volumeMounts:
            - { name: client, mountPath: /etc/sequor/client, readOnly: true }
            - { name: tls, mountPath: /etc/sequor/tls, readOnly: true }
            - { name: tokens, mountPath: /etc/sequor/tokens, readOnly: true }
      volumes:
        - name: client
          secret: { secretName: {{ $name }}, defaultMode: 0440 }
        - name: tls
          secret: { secretName: {{ $name }}-tls, defaultMode: 0440 }
        - name: tokens
          secret: { secretName: {{ $name }}-tokens, defaultMode: 0440 }
