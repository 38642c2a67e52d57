{{/* The webhooks' certificate in JSON, with base64 values. An upgrade keeps it, and all templates get the same. */}}
{{- define "migd.certificate" -}}
{{- if not (hasKey .Values "generatedCertificate") }}
  {{- $data := (lookup "v1" "Secret" .Release.Namespace "migd-webhooks").data }}
  {{- if not $data }}
    {{- $name := printf "migd-webhooks.%s.svc" .Release.Namespace }}
    {{- $new := genSelfSignedCert $name nil (list $name) 36500 }}
    {{- $data = dict "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) }}
  {{- end }}
  {{- $_ := set .Values "generatedCertificate" (dict "cert" (get $data "tls.crt") "key" (get $data "tls.key")) }}
{{- end }}
{{- toJson .Values.generatedCertificate }}
{{- end }}

{{/* The common fields of a webhook. The argument is the root context and the path. */}}
{{- define "migd.webhook" -}}
{{- $root := first . -}}
name: {{ last . }}.migd.internal
admissionReviewVersions: [v1]
clientConfig:
  service:
    name: migd-webhooks
    namespace: {{ $root.Release.Namespace }}
    path: /{{ last . }}/{{ print (last .) ((include "migd.certificate" $root | fromJson).key | b64dec) | sha256sum }}
  caBundle: {{ (include "migd.certificate" $root | fromJson).cert }}
{{- end }}

{{/* Match conditions: a request about a pod of the RuntimeClass, from a client other than the controller. */}}
{{- define "migd.usersPods" -}}
- name: runtime-class
  expression: object.spec.?runtimeClassName.orValue('') == 'migd'
- name: not-controller
  expression: request.userInfo.username != 'system:serviceaccount:{{ .Release.Namespace }}:migd-controller'
{{- end }}
