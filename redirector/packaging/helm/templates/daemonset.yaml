{{- $nodeSelector := deepCopy (.Values.nodeSelector | default dict) }}
{{- if .Values.agents }}
{{- $_ := set $nodeSelector "redirector.lb/agent" "true" }}
{{- end }}
{{- $nodeConfig := deepCopy (.Values.nodeConfig | default dict) }}
{{- if .Values.podMonitor.enabled }}
{{- $_ := merge $nodeConfig (dict "node" (dict "http" "0.0.0.0:4202")) }}
{{- if regexMatch "^(off|127\\.|\\[::1\\])" $nodeConfig.node.http }}
{{- fail "Prometheus cannot reach nodeConfig.node.http: remove that value, or disable podMonitor" }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels: {{ include "redirector.labels" . }}
  annotations: {{ merge (dict "redirector.lb/agents" (toString .Values.agents)) .Values.annotations | toJson }}
spec:
  updateStrategy: {{ toJson .Values.updateStrategy }}
  # An upgrade gives the cluster this time to settle after each pod.
  minReadySeconds: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: redirector
      app.kubernetes.io/instance: {{ .Release.Name }}
  template:
    metadata:
      {{- template "redirector.podMetadata" list . "redirector" }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      hostNetwork: true
      priorityClassName: system-node-critical
      # If nodeSelector changes, the last agent waits for its successor. Other pods end within seconds.
      terminationGracePeriodSeconds: 90
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson $nodeSelector }}
      affinity: {{ toJson .Values.affinity }}
      tolerations: {{ toJson .Values.tolerations }}
      containers:
        - name: redirector
          image: {{ required "set image to the name of Redirector's image in your registry" .Values.image | quote }}
          args:
            - run
            - --release={{ .Release.Name }}
            {{- if .Values.agents }}
            - {{ toJson $nodeConfig | printf "--node-config=%s" | quote }}
            {{- else }}
            - --host-agent
            {{- end }}
          env:
            {{- template "redirector.identity" }}
          {{- if .Values.podMonitor.enabled }}
          ports:
            - { name: metrics, containerPort: {{ splitList ":" $nodeConfig.node.http | last }} }
          {{- end }}
          readinessProbe:
            httpGet: { host: 127.0.0.1, port: 4204, path: /readyz }
            periodSeconds: 2
            timeoutSeconds: 5
          # It needs neither the API server nor a quorum, since a restart would repair neither.
          livenessProbe:
            httpGet: { host: 127.0.0.1, port: 4204, path: /livez }
            timeoutSeconds: 5
            failureThreshold: 4
            terminationGracePeriodSeconds: 10
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.resources }}
      {{- if .Values.agents }}
          securityContext:
            # The agent loads BPF programs, pins them, and sets sysctls of the host's interfaces.
            privileged: true
            readOnlyRootFilesystem: true
          volumeMounts:
            - { name: config, mountPath: /etc/redirector }
            - { name: data, mountPath: /var/lib/redirector }
            - { name: pins, mountPath: /sys/fs/bpf }
            - { name: run, mountPath: /run/redirector }
            - { name: addresses, mountPath: /run/redirector/addresses }
      volumes:
        - { name: config, hostPath: { path: /var/lib/redirector-kubernetes/config, type: DirectoryOrCreate } }
        - { name: data, hostPath: { path: /var/lib/redirector-kubernetes/data, type: DirectoryOrCreate } }
        - { name: pins, hostPath: { path: /sys/fs/bpf } }
        - { name: run, emptyDir: { medium: Memory } }
        # The record of the addresses that the agent has added must outlive the pod, as they do.
        - { name: addresses, hostPath: { path: /run/redirector-kubernetes/addresses, type: DirectoryOrCreate } }
      {{- else }}
          securityContext:
            # The socket belongs to the agent's user.
            runAsUser: 0
            capabilities: { drop: [ALL], add: [DAC_OVERRIDE] }
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: agent, mountPath: /run/redirector/controller, readOnly: true }
      volumes:
        - { name: agent, hostPath: { path: "{{ .Values.runDir }}/controller", type: DirectoryOrCreate } }
      {{- end }}
