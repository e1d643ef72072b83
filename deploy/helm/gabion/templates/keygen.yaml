{{- /* Secrets are generated in the cluster, so rendering stays deterministic and holds none. */}}
{{- with include "gabion.generatedSecret" . }}
{{- include "gabion.keygen" (list $ "keygen" . (include "gabion.cluster" $) $.Values.discovery.namespaces) }}
{{- end }}
{{- /*
The admin token is the counter secret of a cluster that has no members: 128 random bits, which the
image of every release can generate. It is apart from the gossip keys, which other pods mount too.
*/}}
{{- with include "gabion.tokenSecret" . }}
{{- include "gabion.keygen" (list $ "token" . (printf "%s-token" (include "gabion.fullname" $)) list) }}
{{- end }}
