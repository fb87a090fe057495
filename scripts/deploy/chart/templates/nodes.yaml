apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raftlog.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: {{ quote .Release.Name }}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raftlog.labels" . | nindent 4 }}
  annotations: {raftlog/storage-size: {{ quote .Values.storage.size }}}  # See cluster-checks.yaml.
spec:
  serviceName: {{ .Release.Name }}-headless
  replicas: {{ int .Values.replicas }}
  # The first node is not ready without the others. Updates still restart one at a time.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: {{ quote .Release.Name }}}}
  template:
    metadata:
      labels:
        app: {{ quote .Release.Name }}
        {{- include "raftlog.labels" . | nindent 8 }}
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "raftlog") .Values.podAnnotations | toJson }}
    spec:
      {{- include "raftlog.pod" . | nindent 6 }}
        # A new pod has a new address. DNS may still answer with the old one, and librdkafka waits 30 s
        # for a connection to it. So the node must neither lead nor be ready before that is over.
        # `minReadySeconds` would not do: it delays updates, but neither evictions nor leadership.
        - name: wait-for-dns
          {{- include "raftlog.container" . | nindent 10 }}
          command: [sh, -c, "trap 'exit 1' TERM; sleep {{ add .Values.dnsCacheSeconds 5 }} & wait"]
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {cpu: 250m, memory: 32Mi}
      terminationGracePeriodSeconds: 780  # The hook's 120 s, and then the node's own stop.
      affinity: {{ toJson .Values.affinity }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: {{ quote .Release.Name }}}}
      containers:
        - name: raftlog
          {{- include "raftlog.container" . | nindent 10 }}
          {{- if .Values.external.type }}
          command:
            - sh
            - -ec
            - |
              export RAFTLOG_ADVERTISED_LISTENERS="$RAFTLOG_ADVERTISED_LISTENERS,EXTERNAL://{{ include "raftlog.externalAddress" . }}"
              exec raftlog start
          {{- end }}
          env:
            {{- include "raftlog.variables" . | nindent 12 }}
            {{- include "raftlog.settingVariables" . | trim | nindent 12 }}
          {{- with .Values.settingsSecrets }}
          envFrom:
            {{- range . }}
            - secretRef: {name: {{ quote . }}}
            {{- end }}
          {{- end }}
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: controller, containerPort: 9093}
            - {name: metrics, containerPort: 9404}
          resources: {{ toJson .Values.resources }}
          # An update ignores the disruption budget, and a ready pod may have fallen behind. The wait
          # is limited, because an uninstall stops all pods. After a no, the node logs the cost.
          lifecycle:
            preStop:
              exec:
                command: [sh, -c, 'timeout 120 raftlog cluster can-stop "${POD##*-}" --wait']
          livenessProbe:
            httpGet: {path: /alive, port: 9405}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: 9405}
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftlog}
            - {name: client, mountPath: /etc/raftlog, readOnly: true}
            - {name: tmp, mountPath: /tmp}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
