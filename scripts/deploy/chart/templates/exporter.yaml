{{- if .Values.exporter.enabled }}
{{- $name := printf "%s-exporter" .Release.Name }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "raftlog.labels" . | nindent 4 }}
spec:
  selector: {app: {{ $name }}}
  ports: [{name: exporter, port: 9390}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "raftlog.labels" . | nindent 4 }}
spec:
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    metadata:
      labels:
        app: {{ $name }}
        {{- include "raftlog.labels" . | nindent 8 }}
      annotations: {kubectl.kubernetes.io/default-container: exporter}
    spec:
      {{- include "raftlog.pod" . | nindent 6 }}
        {{- if .Values.security.enabled }}
        # Replaces the administrator's login by that of a user that can't change anything. The
        # exporter's own container never sees the administrator's password.
        - name: exporter-user
          {{- include "raftlog.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              trap 'exit 1' TERM
              cd /etc/raftlog
              export RAFTLOG_CLIENT_CONFIG=admin.properties
              password=$(od -An -N24 -tx1 /dev/urandom | tr -d ' \n')
              until echo "$password" | raftlog users set {{ $name }} --yes; do sleep 5; done
              {{- /* There, an ACL for all topics would close them to all other users. */}}
              {{- if ne (index .Values.settings "allow.everyone.if.no.acl.found" | toString | lower) "true" }}
              raftlog acls allow {{ $name }} describe describe-configs --cluster --topic '*' --group '*'
              raftlog acls allow {{ $name }} read --topic '_jobs.*' --topic '_gaps.*'
              {{- end }}
              grep -v '^sasl\.' admin.properties >exporter.properties
              cat >>exporter.properties <<END
              sasl.mechanism=SCRAM-SHA-512
              sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required username="{{ $name }}" password="$password";
              END
              rm admin.properties
          resources: {{ toJson .Values.exporter.resources }}
          volumeMounts:
            - {name: client, mountPath: /etc/raftlog}
            - {name: tmp, mountPath: /tmp}
        {{- end }}
      containers:
        - name: exporter
          {{- include "raftlog.container" . | nindent 10 }}
          args: [metrics, jobs, --listen, 0.0.0.0]
          env:
            {{- if .Values.security.enabled }}
            - {name: RAFTLOG_CLIENT_CONFIG, value: /etc/raftlog/exporter.properties}
            - name: RAFTLOG_METRICS_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ include "raftlog.secret" . | quote }}, key: prometheus-password}}
            {{- else }}
            - {name: RAFTLOG_CLIENT_CONFIG, value: /etc/raftlog/admin.properties}
            {{- end }}
          ports: [{name: exporter, containerPort: 9390}]
          resources: {{ toJson .Values.exporter.resources }}
          readinessProbe: {tcpSocket: {port: 9390}, periodSeconds: 5}
          volumeMounts:
            - {name: client, mountPath: /etc/raftlog, readOnly: true}
            - {name: tmp, mountPath: /tmp}
{{- end }}
