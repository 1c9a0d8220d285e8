{{- if .Values.tls.certManager.enabled }}
{{- if .Values.tls.existingSecret }}
{{- fail "tls.existingSecret and tls.certManager.enabled must not both be set: choose one source of certificates" }}
{{- end }}
{{- $name := include "krita.name" . }}
{{- $issuer := .Values.tls.certManager.issuerRef }}
{{- if not $issuer }}
{{- $issuer = dict "kind" "Issuer" "name" (printf "%s-issuer" $name) }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list . "node") | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-issuer
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list . "node") | nindent 4 }}
spec:
  isCA: true
  commonName: Krita CA of {{ $name }}
  secretName: {{ $name }}-issuer
  secretTemplate:
    labels:
      {{- include "krita.selector" (list . "node") | nindent 6 }}
  duration: 87600h
  # A renewal keeps the key, so that the nodes and their clients keep trusting each other.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-issuer
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list . "node") | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-issuer}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "krita.labels" (list . "node") | nindent 4 }}
spec:
  commonName: Krita node
  secretName: {{ include "krita.tlsSecret" . }}
  secretTemplate:
    labels:
      {{- include "krita.selector" (list . "node") | nindent 6 }}
  duration: {{ quote .Values.tls.certManager.duration }}
  dnsNames:
    {{- include "krita.hosts" . | nindent 4 }}
  ipAddresses: {{ prepend (default list .Values.tls.extraIPs) "127.0.0.1" | toJson }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{ toJson $issuer }}
{{- end }}
