{{- $name := .Release.Name }}
{{- $labels := include "sequor.labels" (list . "broker") }}
{{- $ordinals := untilStep 1 (add1 .Values.broker.replicas | int) 1 -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  clusterIP: None
  # Brokers must resolve each other before they are ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - { name: tcp, port: 7400, protocol: TCP }
    - { name: quic, port: 7400, protocol: UDP }
    - { name: http, port: 7480, protocol: TCP }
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
# A pod's ordinal fixes its address and the names of its secrets. The broker's id is in its data directory, and differs
# from the ordinal after a replacement.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.broker.replicas }}
  ordinals: { start: 1 }
  # No broker becomes ready without a quorum, so the pods must start in parallel. Updates replace one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  {{- include "sequor.volumeClaim" .Values.broker | nindent 2 }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {{ toJson .Values.broker.podAnnotations }}
    spec:
      {{- include "sequor.pod" (list . .Values.broker) | nindent 6 }}
      {{- with .Values.broker.topologyKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ . }}
              labelSelector:
                matchLabels: {{ $labels }}
      {{- end }}
      containers:
      {{- if .Values.maintenance }}
        {{- include "sequor.toolbox" . | nindent 8 }}
      {{- else }}
        - name: broker
          image: {{ include "sequor.image" . }}
          # The environment has the whole configuration.
          args: [serve, --config=/dev/null]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - { name: SEQUOR_DATA, value: /var/lib/sequor/data }
            - { name: SEQUOR_BOOTSTRAP_DIR, value: /etc/sequor/bootstrap/$(POD_NAME) }
            - { name: SEQUOR_LISTEN, value: "[::]:7400" }
            - { name: SEQUOR_TLS_CA_PEERS, value: /etc/sequor/ca/ca-peers.pem }
            - { name: SEQUOR_TLS_CA_CLIENTS, value: /etc/sequor/ca/ca-clients.pem }
            - { name: SEQUOR_TLS_CERT, value: /etc/sequor/broker.pem }
            - { name: SEQUOR_TLS_KEY, value: /etc/sequor/broker.key }
            {{- range $variable, $value := merge (dict) .Values.broker.env (dict "SEQUOR_HTTP" "0.0.0.0:7480") }}
            - { name: {{ $variable }}, value: {{ toJson $value | trimAll "\"" | quote }} }
            {{- end }}
          ports:
            - { name: tcp, containerPort: 7400, protocol: TCP }
            - { name: quic, containerPort: 7400, protocol: UDP }
            - { name: http, containerPort: 7480, protocol: TCP }
          livenessProbe:
            httpGet: { path: /livez, port: http }
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 5
          resources: {{ toJson .Values.broker.resources }}
          securityContext: {{ include "sequor.containerSecurity" . }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/sequor }
            - { name: ca, mountPath: /etc/sequor/ca, readOnly: true }
            - { name: bootstrap, mountPath: /etc/sequor/bootstrap, readOnly: true }
            # All pods have the same volumes, so the container mounts only its own two files.
            - { name: keys, mountPath: /etc/sequor/broker.pem, subPathExpr: $(POD_NAME).pem, readOnly: true }
            - { name: keys, mountPath: /etc/sequor/broker.key, subPathExpr: $(POD_NAME).key, readOnly: true }
      volumes:
        - name: ca
          secret: { secretName: {{ $name }}-ca }
        - name: keys
          projected:
            defaultMode: 0440
            sources:
              {{- range $ordinals }}
              - secret:
                  name: {{ $name }}-{{ . }}
                  items:
                    - { key: tls.crt, path: {{ $name }}-{{ . }}.pem }
                    - { key: tls.key, path: {{ $name }}-{{ . }}.key }
              {{- end }}
        - name: bootstrap
          projected:
            sources:
              {{- range $ordinals }}
              - secret:
                  name: {{ $name }}-{{ . }}-bootstrap
                  # The operator deletes it after the first start.
                  optional: true
                  items:
                    - key: identity
                      path: {{ $name }}-{{ . }}/identity
                    - key: checkpoint-00000000000000000000
                      path: {{ $name }}-{{ . }}/checkpoint-00000000000000000000
              {{- end }}
      {{- end }}
