{{- /* Not empty if one of `tolerations` matches `taint`. */}}
{{- define "velo.tolerates" -}}
{{- $taint := .taint }}
{{- range .tolerations }}
{{- if and (kindIs "map" .) (has (.key | default "") (list "" $taint.key)) (has (.effect | default "") (list "" $taint.effect)) }}
{{- if or (eq (toString .operator) "Exists") (eq (.value | default "" | toString) ($taint.value | default "")) }}yes{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* One line for each value that has no effect, defeats a promise, or leaves pods that cannot start. */}}
{{- define "velo.warnings" -}}
{{- include "velo.normalise" . }}
{{- include "velo.unknownKeys" . }}
{{- $node := .Values.node }}
{{- $leaving := include "velo.leaving" . | fromJson }}
{{- $disrupted := dict "key" "karpenter.sh/disrupted" "effect" "NoSchedule" }}
{{- if and $leaving.enabled (include "velo.tolerates" (dict "tolerations" $node.tolerations "taint" $disrupted)) }}
WARNING: node.tolerations match the taint karpenter.sh/disrupted, so Karpenter would end a host before its node has handed its content over. If you use Karpenter, list the keys of your taints instead.
{{- end }}
{{- if and $leaving.enabled (not $leaving.guard) (dig "guard" true (.Values.leaving | default dict)) }}
WARNING: leaving.guard needs Kubernetes 1.30, so a drain does not wait for a node. Cordon the host first, and wait until its label leaving.velo/state is "finished".
{{- end }}
{{- if and $node.hostNetwork (hasKey (.Values.serviceAccount.annotations | default dict) "iam.gke.io/gcp-service-account") }}
WARNING: GKE gives pods in the host's network the account of the machine, and ignores iam.gke.io/gcp-service-account. Set node.hostNetwork=false.
{{- end }}
{{- if not (or $node.nodeSelector ($node.affinity | default dict).nodeAffinity) }}
{{- if and $node.rdma $node.rdmaResources }}
WARNING: a host that lacks node.rdmaResources can get a pod that stays Pending and stalls upgrades. Select the hosts with cards in node.nodeSelector or node.affinity.
{{- with include "velo.hostsWithoutCards" . }} These lack them now, and are left out until the next upgrade: {{ . }}.{{ end }}
{{- end }}
{{- if $node.hugePages }}
WARNING: a host that lacks node.hugePages gets a pod that stays Pending and stalls upgrades. Select the hosts that have them in node.nodeSelector or node.affinity.
{{- end }}
{{- end }}
{{- if and .Values.csi.enabled (not (include "velo.priorityClass" .)) }}
WARNING: without a priority, a workload can preempt the node that must serve its volume. Set priorityClass=true or node.priorityClassName.
{{- end }}
{{- range .Values.token.namespaces }}
{{- if hasKey ($.Values.teams | default dict) (toString .) }}
WARNING: the pods of the team {{ . }} can join as members, which can read and change the content of all teams. Remove it from token.namespaces.
{{- end }}
{{- end }}
{{- if and .Values.teams (not (contains "VELO_HTTP_ANONYMOUS" (toJson .Values))) }}
{{- range $name, $exposed := dict "git" "all repositories" "hub" "what the node's HF_TOKEN can read" }}
{{- if (index $.Values.endpoints $name).enabled }}
WARNING: endpoints.{{ $name }} admits callers without a token, so every team can read {{ $exposed }}. Set VELO_HTTP_ANONYMOUS to "false" in env, or to "true" if the teams may share that.
{{- end }}
{{- end }}
{{- end }}
{{- if regexMatch "@[a-z0-9]+:" (toString .Values.image.repository) }}
WARNING: image.repository contains a digest, so no pod can start. Move it to image.digest.
{{- end }}
{{- if and .Values.image.digest (not (regexMatch "^(sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})$" (toString .Values.image.digest))) }}
WARNING: image.digest is no digest, so no pod can start. Write "sha256:" and 64 hexadecimal digits.
{{- end }}
{{- end }}

{{- /* A line if the taints of all present hosts keep the authority away. */}}
{{- define "velo.taintWarning" -}}
{{- $hosts := (lookup "v1" "Node" "" "").items | default list }}
{{- $closed := dict }}
{{- range $host := $hosts }}
{{- range dig "spec" "taints" list $host }}
{{- /* Kubernetes' own taints describe passing states. */}}
{{- $isLasting := and (ne .effect "PreferNoSchedule") (not (regexMatch "^node([.]cloudprovider)?[.]kubernetes[.]io/" .key)) }}
{{- if and $isLasting (not (include "velo.tolerates" (dict "tolerations" $.Values.authority.tolerations "taint" .))) }}
{{- $_ := set $closed $host.metadata.name .key }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $hosts (eq (len $closed) (len $hosts)) }}
WARNING: all hosts have taints, so the authority stays Pending and no node can join. Add one to authority.tolerations: {{ values $closed | uniq | sortAlpha | join ", " }}.
{{- end }}
{{- end }}
