apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
spec:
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
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      containers:
        - name: controller
          image: {{ required "set image to the name of the controller's image in your registry" .Values.image | quote }}
          args:
            {{- range .Values.ranges }}
            - {{ printf "--range=%s" . | quote }}
            {{- else }}
            {{- fail "set ranges to the addresses for Services, as in --set 'ranges={192.0.2.100-192.0.2.150}'" }}
            {{- end }}
            - --class={{ .Values.class }}
            - --advertise={{ .Values.advertise }}
            {{- if .Values.defaultClass }}
            - --default-class
            {{- end }}
          resources: {{ toJson .Values.resources }}
          securityContext:
            # The socket belongs to the agent's user.
            runAsUser: 0
            capabilities:
              drop: [ALL]
              add: [DAC_OVERRIDE]
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - name: agent
              mountPath: /run/redirector/controller
              readOnly: true
      volumes:
        - name: agent
          hostPath:
            path: {{ .Values.runDir }}/controller
            type: DirectoryOrCreate
