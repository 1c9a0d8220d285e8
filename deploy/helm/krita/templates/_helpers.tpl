{{/* The prefix of all resource names. It leaves room for suffixes within Kubernetes' limit of 52 for a CronJob. */}}
{{- define "krita.name" -}}
{{- $name := ternary .Release.Name (printf "%s-krita" .Release.Name) (contains "krita" .Release.Name) -}}
{{- if gt (len $name) 44 -}}
{{- fail (printf "the release name %s is too long: it must have at most 38 characters" .Release.Name) -}}
{{- end -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" $name) -}}
{{- fail (printf "the release name %s must start with a letter and contain no dot, because it names a service" .Release.Name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "krita.clusterName" -}}
{{- .Values.clusterName | default .Release.Name -}}
{{- end }}

{{/* The domain under which the headless service gives each pod a name. */}}
{{- define "krita.podDomain" -}}
{{- include "krita.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain -}}
{{- end }}

{{- define "krita.serviceHost" -}}
{{- include "krita.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain -}}
{{- end }}

{{/* The audience of the service accounts' JWTs. */}}
{{- define "krita.audience" -}}
{{- .Values.jwt.serviceAccounts.audience | default (include "krita.serviceHost" .) -}}
{{- end }}

{{/* The names in the nodes' certificate, as a YAML list. The first identifies its holder as a node. */}}
{{- define "krita.hosts" -}}
{{- $name := include "krita.name" . -}}
{{- $short := printf "%s.%s" $name .Release.Namespace -}}
{{- $pods := printf "*.%s" (include "krita.podDomain" .) -}}
{{- $own := list "*.node.krita.internal" $pods $name $short (printf "%s.svc" $short) (include "krita.serviceHost" .) "localhost" -}}
{{- concat $own (default list .Values.tls.extraHosts) | toYaml -}}
{{- end }}

{{- define "krita.tlsSecret" -}}
{{- .Values.tls.existingSecret | default (printf "%s-%s" (include "krita.name" .) (ternary "certificate" "tls" .Values.tls.certManager.enabled)) -}}
{{- end }}

{{- define "krita.tokenSecret" -}}
{{- .Values.adminToken.existingSecret | default (printf "%s-admin" (include "krita.name" .)) -}}
{{- end }}

{{- define "krita.caSecret" -}}
{{- include "krita.name" . }}-ca
{{- end }}

{{/* Not empty if a secret exists and belongs to the Helm release. Takes a list: the root context and the name. */}}
{{- define "krita.ownsSecret" -}}
{{- $release := (first .).Release -}}
{{- $secret := lookup "v1" "Secret" $release.Namespace (last .) -}}
{{- if eq $release.Name (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $secret) }}true{{ end -}}
{{- end }}

{{/* Not empty if the chart installs its seccomp profile; see seccomp.installer.enabled. */}}
{{- define "krita.installsSeccomp" -}}
{{- $installer := .Values.seccomp.installer | default dict -}}
{{- $isEnabled := $installer.enabled -}}
{{- if not (kindIs "bool" $isEnabled) -}}
{{- $isEnabled = or $installer.namespace (ne ($installer.kubeletDirectory | default "/var/lib/kubelet") "/var/lib/kubelet") -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "krita.name" .) -}}
{{- range dig "spec" "template" "spec" "containers" list $running -}}
{{- $isEnabled = or $isEnabled (dig "securityContext" "seccompProfile" "localhostProfile" "" . | hasPrefix "krita/") -}}
{{- end -}}
{{- end -}}
{{- if and $isEnabled (not .Values.seccomp.localhostProfile) }}true{{ end -}}
{{- end }}

{{/* The installed profile is named after its content, so that releases and revisions do not overwrite each other's. */}}
{{- define "krita.seccompFile" -}}
{{- .Files.Get "files/seccomp.json" | sha256sum | trunc 16 }}.json
{{- end }}

{{/* The labels that select the pods of one component. Takes a list: the root context and the component. */}}
{{- define "krita.selector" -}}
app.kubernetes.io/name: krita
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* All labels of a resource. Takes the same list. */}}
{{- define "krita.labels" -}}
{{- $root := first . -}}
{{ include "krita.selector" . }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The part of a pod's spec that all pods share. */}}
{{- define "krita.pod" -}}
automountServiceAccountToken: false
# A service named krita would otherwise set KRITA_PORT.
enableServiceLinks: false
nodeSelector: {{ merge (dict) (default dict .Values.nodeSelector) (dict "kubernetes.io/os" "linux") | toJson }}
{{- range $key := list "imagePullSecrets" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "krita.podSecurityContext" -}}
{{- if and (.Values.podSecurityContext).runAsUser (not (hasKey .Values.podSecurityContext "fsGroup")) -}}
{{- fail "podSecurityContext.fsGroup must be set together with runAsUser: the pods read their secrets through that group" -}}
{{- end -}}
{{- $fixed := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- merge (dict) (default dict .Values.podSecurityContext) $fixed | toJson -}}
{{- end }}

{{- define "krita.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "krita.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* The volume with a profile for kritactl, without the nodes' key. Takes a list: the root context and a token's secret,
or an empty name for a JWT of the pod's service account. */}}
{{- define "krita.clientProfile" -}}
{{- $root := first . -}}
name: profile
projected:
  defaultMode: 0440
  sources:
    - configMap:
        name: {{ include "krita.name" $root }}
        items: [{key: client.yaml, path: krita.yaml}]
    {{- if last . }}
    - secret:
        name: {{ last . | quote }}
        items: [{key: token, path: admin.token}]
    {{- else }}
    - serviceAccountToken: {path: admin.token, audience: {{ include "krita.audience" $root | quote }}}
    {{- end }}
    - secret:
        name: {{ include "krita.tlsSecret" $root | quote }}
        items: [{key: ca.crt, path: certs/ca.crt}]
{{- end }}
