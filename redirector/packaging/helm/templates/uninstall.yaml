{{- define "redirector.uninstall.metadata" }}
  name: {{ .Release.Name }}-uninstall
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
{{- end }}
# Removes the addresses from the status of the Services. The pods cannot do that, since Helm has deleted their rights.
apiVersion: batch/v1
kind: Job
metadata:
  {{- template "redirector.uninstall.metadata" . }}
    helm.sh/hook-weight: "1"
  namespace: {{ .Release.Namespace }}
spec:
  activeDeadlineSeconds: 60
  template:
    spec:
      serviceAccountName: {{ .Release.Name }}-uninstall
      restartPolicy: OnFailure
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: { kubernetes.io/os: linux }
      # The tolerations of the DaemonSet would also allow a dead Node.
      tolerations:
        - { key: node-role.kubernetes.io/control-plane, operator: Exists }
      hostNetwork: true
      containers:
        - name: release
          image: {{ .Values.image | quote }}
          args: [release]
          securityContext:
            runAsUser: 65534
            capabilities: { drop: [ALL] }
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- template "redirector.uninstall.metadata" . }}
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- template "redirector.uninstall.metadata" . }}
rules:
  - apiGroups: [""]
    resources: [services]
    verbs: [list]
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- template "redirector.uninstall.metadata" . }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .Release.Name }}-uninstall
subjects:
  - kind: ServiceAccount
    name: {{ .Release.Name }}-uninstall
    namespace: {{ .Release.Namespace }}
