{{- /*
Each secret is generated once: an upgrade finds it with `lookup`. Like the volumes, the secrets outlive the release.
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

{{- if not .Values.adminToken.existingSecret }}
{{- $name := include "krita.tokenSecret" . }}
{{- $token := dig "data" "token" "" (lookup "v1" "Secret" .Release.Namespace $name) }}
---
{{ include "krita.secret" (list . $name) }}
data:
  token: {{ $token | default (printf "krita_%s" (randAlphaNum 43) | b64enc) }}
{{- end }}

{{- if not (or .Values.tls.existingSecret .Values.tls.certManager.enabled) }}
{{- $caName := printf "%s-ca" (include "krita.name" .) }}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace $caName).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- if lookup "v1" "Secret" .Release.Namespace (include "krita.tlsSecret" .) }}
{{- fail (printf "the secret %s is missing, and no client would trust a new CA: restore it, or keep the certificate with --set tls.existingSecret=%s" $caName (include "krita.tlsSecret" .)) }}
{{- end }}
{{- $ca = genCA (printf "Krita CA of %s" (include "krita.name" .)) 3650 }}
{{- end }}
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
