{{/* The default is repeated here because `helm upgrade --reuse-values` brings no new values. */}}
{{- define "gabion.forwardAuthPort" -}}
{{- .Values.ports.forwardAuth | default 8082 | int -}}
{{- end }}

{{/* The settings that forwardAuth.enabled stands for. */}}
{{- define "gabion.forwardAuth" -}}
{{- if hasKey .Values.settings "forward_auth_bind" -}}
{{- fail "settings.forward_auth_bind: forwardAuth.enabled sets it; use listenAddress and ports.forwardAuth" -}}
{{- end -}}
{{- $trusted := .Values.forwardAuth.trustedProxies -}}
{{- $inSettings := (.Values.settings.forward_auth).trusted_proxies -}}
{{- if and $trusted $inSettings -}}
{{- fail "forwardAuth.trustedProxies: give it or settings.forward_auth.trusted_proxies, not both" -}}
{{- end -}}
{{- if not (or $trusted $inSettings) -}}
{{- fail "forwardAuth.trustedProxies: list the network of the proxies' pods, or no call gets a verdict" -}}
{{- end -}}
forward_auth_bind: {{ printf "%s:%s" .Values.listenAddress (include "gabion.forwardAuthPort" .) | quote }}
forward_auth: {trusted_proxies: {{ $trusted | default $inSettings | toJson }}}
{{- end }}

{{/*
The optional listeners that other pods can reach, as a map from port name to number. As in gabiond,
a variable wins over the file.
*/}}
{{- define "gabion.httpPorts" -}}
{{- $settings := include "gabion.settings" . | fromYaml -}}
{{- $ports := dict -}}
{{- range $key, $name := dict "forward_auth_bind" "forward-auth" "json_bind" "json" -}}
{{- $bind := get $settings $key | toString -}}
{{- range $.Values.extraEnv -}}
{{- if and (eq .name (printf "GABION_%s" (upper $key))) .value -}}
{{- $bind = toString .value -}}
{{- end -}}
{{- end -}}
{{- $port := regexFind ":[0-9]+$" $bind | trimPrefix ":" | atoi -}}
{{- if and $port (not (regexMatch "^(unix:|localhost:|127\\.|\\[::1\\])" $bind)) -}}
{{- $_ := set $ports $name $port -}}
{{- end -}}
{{- end -}}
{{- toYaml $ports -}}
{{- end }}
