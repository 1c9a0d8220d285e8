{{- /*
A pod cannot tell a new volume from a lost one, so it forms no cluster by itself. A job tells the pods to, and records
that in a secret, which outlives the release like the volumes. The job is no hook, because `helm install --wait` and
Argo CD would run a hook only after the pods are ready.
*/}}
{{- $name := printf "%s-formed" (include "krita.name" .) }}

{{- /* Takes a list: the root context and the name. */}}
{{- define "krita.formingMetadata" -}}
metadata:
  name: {{ last . }}
  namespace: {{ (first .).Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list (first .) "forming") | nindent 4 }}
{{- end }}

{{- /* The job's pod. Takes a list: the root context and the name. */}}
{{- define "krita.formingPod" -}}
{{- $root := first . -}}
metadata:
  labels: {{ merge (include "krita.selector" (list $root "forming") | fromYaml) (default dict $root.Values.podLabels) | toJson }}
  annotations: {{ toJson $root.Values.podAnnotations }}
spec:
  {{- set (include "krita.pod" $root | fromYaml) "automountServiceAccountToken" true | toYaml | nindent 2 }}
  serviceAccountName: {{ last . }}
  securityContext: {{ include "krita.podSecurityContext" $root }}
  restartPolicy: OnFailure
  # As process 1, the command ignores SIGTERM. It is safe to kill at any time.
  terminationGracePeriodSeconds: 1
  containers:
    - name: form
      {{- include "krita.image" $root | nindent 6 }}
      command: [kritactl, --profile, /etc/krita, kubernetes-form, {{ last . }}]
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {cpu: 500m, memory: 256Mi}
      securityContext:
        {{- include "krita.containerSecurity" $root | nindent 8 }}
      volumeMounts:
        - {name: profile, mountPath: /etc/krita, readOnly: true}
  volumes:
    - {{ include "krita.clientProfile" (list $root (include "krita.tokenSecret" $root)) | indent 6 | trim }}
{{- end }}
---
# The manifest has no data, so that no upgrade or rollback removes what the job has written.
apiVersion: v1
kind: Secret
{{ include "krita.formingMetadata" (list . $name) }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false

{{- if and .Values.formNewCluster (not (dig "data" "formed" "" (lookup "v1" "Secret" .Release.Namespace $name))) }}
{{- $pod := include "krita.formingPod" (list . $name) }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "krita.formingMetadata" (list . $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "krita.formingMetadata" (list . $name) }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [get, update], resourceNames: [{{ $name }}]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "krita.formingMetadata" (list . $name) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
# A job's pod cannot be updated, so a changed pod gets a new job.
apiVersion: batch/v1
kind: Job
{{ include "krita.formingMetadata" (list . (printf "%s-form-%s" (include "krita.name" .) (sha256sum $pod | trunc 8))) }}
spec:
  # The nodes' pods may be pending for a long time.
  backoffLimit: 1000
  template:
    {{- $pod | nindent 4 }}
{{- end }}
