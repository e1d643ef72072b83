{{/* The seconds of a period such as `d`, `30s` or `1 hour 30 min`, in gabiond's spellings. */}}
{{- define "gabion.seconds" -}}
{{- $units := dict "y|yrs?|years?" 31536000 "mo|mon|months?" 2592000 "w|wks?|weeks?" 604800 "d|days?" 86400 "h|hrs?|hours?" 3600 "m|mins?|minutes?" 60 "s|secs?|seconds?" 1 -}}
{{- $total := 0.0 -}}
{{- range $part := regexFindAll "[0-9.]* *[a-z]+" (lower .) -1 -}}
{{- range $names, $seconds := $units -}}
{{- if regexMatch (printf "^[0-9. ]*(%s)$" $names) $part -}}
{{- $total = addf $total (mulf (regexFind "[0-9.]+" $part | default "1") $seconds) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $total -}}
{{- end }}

{{/* The value of a count such as `100r`, `2.5k` or `1e+06`. */}}
{{- define "gabion.count" -}}
{{- $number := regexFind "^[0-9.]+(e\\+[0-9]+)?" . -}}
{{- $factors := dict "k" 1e3 "K" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 -}}
{{- mulf $number (get $factors (trimPrefix $number . | trim | trunc 1) | default 1) -}}
{{- end }}

{{/* For how many seconds a rule counts a hit: its window, or the time in which its bucket fills. */}}
{{- define "gabion.ruleSeconds" -}}
{{- $rate := toString .rate | trim -}}
{{- $period := regexReplaceAll "^.*(/| per |[rRqQ][pP])" $rate "" -}}
{{- $seconds := include "gabion.seconds" (toString (.window | default $period)) -}}
{{- $count := include "gabion.count" $rate | float64 -}}
{{- if and .burst $count -}}
{{- $seconds = divf (mulf $seconds (include "gabion.count" (toString .burst))) $count -}}
{{- end -}}
{{- $seconds -}}
{{- end }}

{{/* The name of a rule of the policy that counts for a day or longer, if there is one. */}}
{{- define "gabion.longQuota" -}}
{{- $name := "" -}}
{{- $limits := (fromYaml .Values.policy).limits -}}
{{- /* gabiond's own check reports a policy that is malformed. */ -}}
{{- range $rule := kindIs "slice" $limits | ternary $limits list -}}
{{- if and (not $name) (kindIs "map" $rule) -}}
{{- if ge (include "gabion.ruleSeconds" $rule | float64) 86400.0 -}}
{{- $name = toString $rule.name -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/*
Fails unless the operator has decided whether long quotas outlast their pods. Only the operator knows
whether the cluster has a volume that all pods can share.
*/}}
{{- define "gabion.requirePersistence" -}}
{{- with include "gabion.longQuota" $ -}}
{{- $enabled := ($.Values.persistence).enabled -}}
{{- $why := printf "persistence.enabled: the rule %s counts for a day or longer, and its counts are lost if all pods are replaced at once. Add the line `persistence: {enabled: true}` to keep them on a ReadWriteMany volume, or `persistence: {enabled: false}` to accept that loss" . -}}
{{- if not (kindIs "bool" $enabled) -}}
{{- fail $why -}}
{{- else if not (or $enabled $.Values.valuesVersion) -}}
{{- fail (printf "%s. Upgrade once with --reset-then-reuse-values, because --reuse-values passes the earlier chart's default as your choice" $why) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* The volume that the chart mounts at /var/lib/gabion; empty if the values mount one there. */}}
{{- define "gabion.stateVolume" -}}
{{- $isMounted := false -}}
{{- range .Values.extraVolumeMounts -}}
{{- $isMounted = or $isMounted (eq (clean .mountPath) "/var/lib/gabion") -}}
{{- end -}}
{{- if (.Values.persistence).enabled -}}
state
{{- else if not $isMounted -}}
gabion-copies
{{- end -}}
{{- end }}

{{/*
The variable STATE_DIRECTORY as an item of `env`, unless the values set it. If they mount /var/tmp,
the copies of lookups belong there, so it is empty; gabiond then still finds /var/lib/gabion.
*/}}
{{- define "gabion.stateVariable" -}}
{{- $directory := "/var/lib/gabion" -}}
{{- range .Values.extraVolumeMounts -}}
{{- if hasPrefix "/var/tmp" .mountPath }}{{ $directory = "" }}{{ end -}}
{{- end -}}
{{- $isSet := false -}}
{{- range .Values.extraEnv -}}
{{- $isSet = or $isSet (eq .name "STATE_DIRECTORY") -}}
{{- end -}}
{{- if not $isSet -}}
- {name: STATE_DIRECTORY, value: {{ quote $directory }}}
{{- end -}}
{{- end }}
