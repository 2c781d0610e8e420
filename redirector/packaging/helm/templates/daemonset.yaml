apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
spec:
  # An upgrade replaces one pod at a time, and gives the cluster this time to settle.
  minReadySeconds: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: redirector
      app.kubernetes.io/instance: {{ .Release.Name }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: redirector
        app.kubernetes.io/instance: {{ .Release.Name }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      hostNetwork: true
      priorityClassName: system-node-critical
      # If nodeSelector changes, the last agent waits for its successor. Other pods end within seconds.
      terminationGracePeriodSeconds: 90
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      containers:
        - name: redirector
          image: {{ required "set image to the name of Redirector's image in your registry" .Values.image | quote }}
          args:
            - run
            - --release={{ .Release.Name }}
            - --agents={{ .Values.agents }}
            - {{ toJson .Values.nodeConfig | printf "--node-config=%s" | quote }}
            {{- $pools := .Values.pools }}
            {{- if .Values.ranges }}
            {{- $pools = prepend $pools (dict "name" "default" "addresses" .Values.ranges "advertise" .Values.advertise) }}
            {{- end }}
            {{- range $pools }}
            - {{ toJson . | printf "--pool=%s" | quote }}
            {{- else }}
            {{- fail "set ranges to the addresses for Services, as in --set 'ranges={192.0.2.100-192.0.2.150}'" }}
            {{- end }}
            - --class={{ .Values.class }}
            {{- if .Values.defaultClass }}
            - --default-class
            {{- end }}
          env:
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: POD_UID, valueFrom: { fieldRef: { fieldPath: metadata.uid } } }
          readinessProbe:
            tcpSocket: { host: 127.0.0.1, port: 4204 }
            periodSeconds: 2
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
      volumes:
        - { name: config, hostPath: { path: /var/lib/redirector-kubernetes/config, type: DirectoryOrCreate } }
        - { name: data, hostPath: { path: /var/lib/redirector-kubernetes/data, type: DirectoryOrCreate } }
        - { name: pins, hostPath: { path: /sys/fs/bpf } }
        - { name: run, emptyDir: { medium: Memory } }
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
