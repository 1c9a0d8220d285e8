{{- /*
The secrets that chart 0.2.0 has generated belong to the Helm release. They stay in it, because a rollback to a revision
that has them could otherwise fail. Without them, this file renders nothing; see secrets-job.yaml.
*/}}
{{- define "krita.secret" -}}
{{- $root := first . -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ index . 1 }}
  namespace: {{ $root.Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list $root "node") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
{{- end }}

{{- $name := include "krita.tokenSecret" . }}
{{- if and (not .Values.adminToken.existingSecret) (include "krita.ownsSecret" (list . $name)) }}
---
{{ include "krita.secret" (list . $name) }}
data:
  token: {{ (lookup "v1" "Secret" .Release.Namespace $name).data.token }}
{{- end }}

{{- $caName := include "krita.caSecret" . }}
{{- if and (not (or .Values.tls.existingSecret .Values.tls.certManager.enabled)) (include "krita.ownsSecret" (list . $caName)) }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace $caName).data }}
{{- $ca := buildCustomCert (get $stored "tls.crt") (get $stored "tls.key") }}
---
# No pod mounts the CA's key.
{{ include "krita.secret" (list . $caName) }}
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- $name := include "krita.tlsSecret" . }}
{{- $hosts := include "krita.hosts" . | fromYamlArray }}
{{- $addresses := prepend (default list .Values.tls.extraIPs) "127.0.0.1" }}
{{- $checksum := list $ca.Cert $hosts $addresses | toJson | sha256sum }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
{{- $data := $existing.data }}
{{- if ne $checksum (dig "metadata" "annotations" "checksum/request" "" $existing) }}
{{- $node := genSignedCert "Krita node" $addresses $hosts 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $node.Cert) "tls.key" (b64enc $node.Key) }}
{{- end }}
---
{{ include "krita.secret" (list . $name) }}
    checksum/request: {{ quote $checksum }}
type: kubernetes.io/tls
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
