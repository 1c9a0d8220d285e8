{{- /*
A job generates the secrets, so that rendering is deterministic. Like the volumes, they outlive the release.
*/}}
{{- $name := printf "%s-secrets" (include "krita.name" .) }}
{{- $tokenName := include "krita.tokenSecret" . }}
{{- $caName := include "krita.caSecret" . }}
{{- $tlsName := include "krita.tlsSecret" . }}
{{- $secrets := list }}
{{- $command := list "kritactl" "kubernetes-secrets" "--release" .Release.Name }}
{{- if not (or .Values.adminToken.existingSecret (include "krita.ownsSecret" (list . $tokenName))) }}
{{- $secrets = append $secrets $tokenName }}
{{- $command = concat $command (list "--token-secret" $tokenName) }}
{{- end }}
{{- if not (or .Values.tls.existingSecret .Values.tls.certManager.enabled (include "krita.ownsSecret" (list . $caName))) }}
{{- /* The job checks this too, but Helm would not show its message. */}}
{{- if and (lookup "v1" "Secret" .Release.Namespace $tlsName) (not (lookup "v1" "Secret" .Release.Namespace $caName)) }}
{{- fail (printf "the secret %s is missing, and no client would trust a new CA: restore it, or keep the certificate with --set tls.existingSecret=%s" $caName $tlsName) }}
{{- end }}
{{- $names := concat (include "krita.hosts" . | fromYamlArray) (default list .Values.tls.extraIPs) }}
{{- $secrets = concat $secrets (list $caName $tlsName) }}
{{- $command = concat $command (list "--ca-secret" $caName "--tls-secret" $tlsName "--names" (join "," $names)) }}
{{- end }}

{{- /* The metadata of a part of the hook. Takes a list: the root context, the name and the weight. */}}
{{- define "krita.secretsHook" -}}
{{- $root := first . -}}
metadata:
  name: {{ index . 1 }}
  namespace: {{ $root.Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list $root "secrets") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-weight: {{ last . | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- if $secrets }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "krita.secretsHook" (list . $name -3) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "krita.secretsHook" (list . $name -3) }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [get, update], resourceNames: {{ toJson $secrets }}}
  # Kubernetes cannot restrict this verb to names.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "krita.secretsHook" (list . $name -2) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
{{ include "krita.secretsHook" (list . $name -1) }}
spec:
  backoffLimit: 2
  # `kubectl apply` ignores the hook's delete policy, and cannot update a job.
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      # A service mesh's sidecar would keep the job from completing.
      labels: {{ merge (include "krita.selector" (list . "secrets") | fromYaml) (dict "sidecar.istio.io/inject" "false") (default dict .Values.podLabels) | toJson }}
      annotations: {{ merge (dict "linkerd.io/inject" "disabled") (default dict .Values.podAnnotations) | toJson }}
    spec:
      {{- set (include "krita.pod" . | fromYaml) "automountServiceAccountToken" true | toYaml | nindent 6 }}
      serviceAccountName: {{ $name }}
      securityContext: {{ include "krita.podSecurityContext" . }}
      restartPolicy: Never
      # As process 1, the command ignores SIGTERM. It is safe to kill at any time.
      terminationGracePeriodSeconds: 1
      containers:
        - name: secrets
          {{- include "krita.image" . | nindent 10 }}
          command: {{ toJson $command }}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {cpu: 500m, memory: 256Mi}
          securityContext:
            {{- include "krita.containerSecurity" . | nindent 12 }}
{{- end }}
