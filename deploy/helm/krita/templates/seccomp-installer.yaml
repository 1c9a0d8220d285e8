{{- if include "krita.installsSeccomp" . }}
{{- $installer := .Values.seccomp.installer }}
{{- $namespace := $installer.namespace | default .Release.Namespace }}
{{- /* Releases of several namespaces may share the installer's namespace. */}}
{{- $name := printf "%s-seccomp-%s" (include "krita.name" .) (sha256sum .Release.Namespace | trunc 6) }}
{{- $file := include "krita.seccompFile" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  labels:
    {{- include "krita.labels" (list . "seccomp") | nindent 4 }}
data:
  {{ quote $file }}: |
    {{- .Files.Get "files/seccomp.json" | trim | nindent 4 }}
---
# Copies the profile to every host that may run a node. Until then, the kubelet retries creating the node's container.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  labels:
    {{- include "krita.labels" (list . "seccomp") | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "krita.selector" (list . "seccomp") | nindent 6 }}
      app.kubernetes.io/part-of: {{ .Release.Namespace | quote }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 100%}
  template:
    metadata:
      labels:
        {{- include "krita.selector" (list . "seccomp") | nindent 8 }}
        app.kubernetes.io/part-of: {{ .Release.Namespace | quote }}
    spec:
      {{- include "krita.pod" . | nindent 6 }}
      {{- with .Values.nodeAffinity }}
      affinity:
        nodeAffinity: {{ toJson . }}
      {{- end }}
      terminationGracePeriodSeconds: 1
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Root owns the kubelet's directory, so the copy needs no capability. The rename makes it atomic.
        - name: install
          image: {{ quote $installer.image }}
          command: [sh, -ec, 'cp "/profile/$0" "/host/$1.new"; mv "/host/$1.new" "/host/$0"', {{ quote $file }}, {{ $name }}]
          resources: &resources
            requests: {cpu: 1m, memory: 16Mi}
            limits: {cpu: 100m, memory: 32Mi}
          securityContext:
            {{- include "krita.containerSecurity" . | nindent 12 }}
            runAsUser: 0
          volumeMounts:
            - {name: profile, mountPath: /profile, readOnly: true}
            - {name: host, mountPath: /host}
      containers:
        # The pod of a DaemonSet must keep running. This container has no access to the host.
        - name: idle
          image: {{ quote $installer.image }}
          command: [sleep, "2147483647"]
          resources: *resources
          securityContext:
            {{- include "krita.containerSecurity" . | nindent 12 }}
            runAsUser: 65532
      volumes:
        - name: profile
          configMap: {name: {{ $name }}}
        - name: host
          hostPath: {path: {{ printf "%s/seccomp/krita" $installer.kubeletDirectory | clean | quote }}, type: DirectoryOrCreate}
{{- end }}
