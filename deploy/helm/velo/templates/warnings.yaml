{{- /* `helm template` does not print the notes. */}}
{{- include "velo.warnings" . | replace "\n" "\n# " }}
