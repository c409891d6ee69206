{{/*
Says why the agent would refuse a cron expression, or nothing. It follows ha-engine/src/settings/backup.rs and the crate cronexpr.
tests/pods/schedules.json has the examples on which both must agree.
*/}}
{{- define "quorate.scheduleMistake" -}}
{{- $parts := regexFindAll `\S+` . -1 }}
{{- if gt (len .) 200 -}}
it has more than 200 bytes
{{- else if not (has (len $parts) (list 5 6)) -}}
it needs five fields and an optional time zone, as in `0 2 * * * Europe/Berlin`
{{- else }}
{{- $fields := list
  (dict "name" "minute" "min" 0 "max" 59)
  (dict "name" "hour" "min" 0 "max" 23)
  (dict "name" "day of the month" "min" 1 "max" 31 "special" `^(L|\d+W)$`)
  (dict "name" "month" "min" 1 "max" 12 "names" (splitList " " "jan feb mar apr may jun jul aug sep oct nov dec"))
  (dict "name" "day of the week" "min" 0 "max" 7 "names" (splitList " " "sun mon tue wed thu fri sat") "special" `^\d+(L|#0*[1-5])$`) }}
{{- $mistakes := list }}
{{- range $index, $field := $fields }}
{{- $_ := set $field "text" (index $parts $index) }}
{{- with include "quorate.parseScheduleField" $field }}
{{- $mistakes = append $mistakes . }}
{{- end }}
{{- end }}
{{- if $mistakes }}
{{- first $mistakes }}
{{- else if and (eq (len $parts) 6) (not (include "quorate.isTimeZone" (last $parts))) -}}
the time zone {{ last $parts }} is unknown
{{- else if not (include "quorate.scheduleOccurs" $fields) -}}
its date never occurs
{{- end }}
{{- end }}
{{- end }}

{{/* Prints a field's mistakes. Adds the set `values` to the field, with keys such as `5`, `L`, `5W`, `5L` and `5#2`. */}}
{{- define "quorate.parseScheduleField" -}}
{{- $field := . }}
{{- $values := dict }}
{{- $_ := set $field "values" $values }}
{{- $invalid := list }}
{{- range $item := splitList "," .text }}
{{- $text := $item }}
{{- range $index, $name := $field.names }}
{{- $text = regexReplaceAll (print "(^|-)(?i:" $name ")($|[-/#]|L$)") $text (print "${1}" (add $index $field.min) "${2}") }}
{{- /* The first replacement consumes the hyphen of a range such as MON-MON. */}}
{{- $text = regexReplaceAll (print "-(?i:" $name ")($|/)") $text (print "-" (add $index $field.min) "${1}") }}
{{- end }}
{{- $numbers := list }}
{{- range regexFindAll `\d+` $text -1 }}
{{- $numbers = append $numbers (atoi .) }}
{{- end }}
{{- /* Sunday is both 0 and 7. */}}
{{- $modulus := eq $field.max 7 | ternary 7 60 }}
{{- if and $field.special (regexMatch $field.special $text) }}
  {{- if not $numbers }}
    {{- $_ := set $values $text true }}
  {{- else if and (ge (first $numbers) $field.min) (le (first $numbers) $field.max) }}
    {{- $_ := set $values (print (mod (first $numbers) $modulus) (regexFind "[LW#]" $text) (rest $numbers | join "")) true }}
  {{- else }}
    {{- $invalid = append $invalid $item }}
  {{- end }}
{{- else if regexMatch `^(\*|\d+(-\d+)?)(/\d+)?$` $text }}
  {{- $from := $field.min }}
  {{- $to := $field.max }}
  {{- $step := contains "/" $text | ternary (last $numbers) 1 }}
  {{- if not (hasPrefix "*" $text) }}
    {{- $from = first $numbers }}
    {{- if contains "-" $text }}{{ $to = index $numbers 1 }}{{ else if not (contains "/" $text) }}{{ $to = $from }}{{ end }}
  {{- end }}
  {{- if and (le $field.min $from) (le $from $to) (le $to $field.max) (le 1 $step) (le $step $field.max) }}
    {{- range untilStep $from (add1 $to | int) $step }}
      {{- $_ := set $values (mod . $modulus | toString) true }}
    {{- end }}
  {{- else }}
    {{- $invalid = append $invalid $item }}
  {{- end }}
{{- else }}
  {{- $invalid = append $invalid $item }}
{{- end }}
{{- end }}
{{- with $invalid -}}
`{{ first . }}` is invalid for the {{ $field.name }}, which ranges from {{ $field.min }} to {{ $field.max }}
{{- end }}
{{- end }}

{{/*
Not empty if the parsed fields match a day in the four years from 1970, which the agent searches. Depending on the time zone, that search
includes a part of the day before or after them, so these two count as well.
*/}}
{{- define "quorate.scheduleOccurs" -}}
{{- $days := index . 2 }}
{{- $months := index . 3 }}
{{- $weekdays := index . 4 }}
{{- $needsBoth := or (hasPrefix "*" $days.text) (hasPrefix "*" $weekdays.text) }}
{{- $occurs := false }}
{{- range $offset := untilStep -1 1462 1 }}
{{- if not $occurs }}
{{- $time := mul $offset 86400 }}
{{- $month := dateInZone "1" $time "UTC" }}
{{- if hasKey $months.values $month }}
  {{- $day := dateInZone "2" $time "UTC" | atoi }}
  {{- $weekday := mod (add $offset 4) 7 }}
  {{- $tomorrowIsNext := ne (dateInZone "1" (add $time 86400) "UTC" | atoi) (atoi $month) }}
  {{- $nextWeekIsNext := ne (dateInZone "1" (add $time 604800) "UTC" | atoi) (atoi $month) }}

  {{- $dayKeys := list (toString $day) (ternary "L" "" $tomorrowIsNext) }}
  {{- if and (ge $weekday 1) (le $weekday 5) }}
    {{- $dayKeys = append $dayKeys (print $day "W") }}
  {{- end }}
  {{- if eq $weekday 1 }}
    {{- $dayKeys = concat $dayKeys (list (print (sub $day 1) "W") (eq $day 3 | ternary "1W" "")) }}
  {{- else if eq $weekday 5 }}
    {{- $dayKeys = append $dayKeys (print (dateInZone "2" (add $time 86400) "UTC" | atoi | eq 1 | ternary 0 (add1 $day)) "W") }}
    {{- $dayKeys = append $dayKeys (print (dateInZone "2" (add $time 259200) "UTC" | atoi | eq 1 | ternary (add $day 2) 0) "W") }}
  {{- end }}
  {{- $weekdayKeys := list (toString $weekday) (print $weekday "#" (div (add $day 6) 7)) (ternary (print $weekday "L") "" $nextWeekIsNext) }}

  {{- $isDay := false }}
  {{- range $dayKeys }}{{ $isDay = or $isDay (hasKey $days.values .) }}{{ end }}
  {{- $isWeekday := false }}
  {{- range $weekdayKeys }}{{ $isWeekday = or $isWeekday (hasKey $weekdays.values .) }}{{ end }}
  {{- $occurs = ternary (and $isDay $isWeekday) (or $isDay $isWeekday) $needsBoth }}
{{- end }}
{{- end }}
{{- end }}
{{- if $occurs }}true{{ end }}
{{- end }}

{{/* Not empty for an offset, a POSIX rule or the name of a zone. Where Helm has no zone database, any name passes. */}}
{{- define "quorate.isTimeZone" -}}
{{- $offset := `[-+]([01]\d|2[0-5])((:[0-5]\d){0,2}|([0-5]\d){1,2})` }}
{{- $abbreviation := `([A-Za-z]{3,}|<[-+0-9A-Za-z]{3,}>)` }}
{{- $hours := `[-+]?([01]?\d|2[0-4])(:[0-5]\d){0,2}` }}
{{- $posix := print $abbreviation $hours "(" $abbreviation "(" $hours `)?(,[JM]?[.0-9]+(/[-+]?[:0-9]+)?){2})?` }}
{{- /* dateInZone falls back to UTC for an unknown zone, so it cannot confirm the names of UTC. */}}
{{- $isKnown := regexMatch (print "^(" $offset "|" $posix "|(?i:(etc/)?(utc|uct|universal|zulu)|etc/unknown))$") . }}
{{- if and (not $isKnown) (regexMatch "^[A-Za-z][-+0-9A-Za-z_/]*$" .) (ne (lower .) "local") }}
{{- /* The agent ignores the case of a name, and Helm does not. These names follow none of the spellings below. */}}
{{- $irregular := list
  "africa/dar_es_salaam" "america/argentina/comodrivadavia" "america/knox_in" "america/port-au-prince" "america/port_of_spain"
  "antarctica/dumontdurville" "antarctica/mcmurdo" "brazil/denoronha" "chile/easterisland" "europe/isle_of_man" "gb-eire"
  "mexico/bajanorte" "mexico/bajasur" }}
{{- $isKnown = or (has (lower .) $irregular) (eq (dateInZone "MST" 0 "Europe/Berlin") "UTC") }}
{{- $title := lower . | replace "_" " " | title | replace " " "_" }}
{{- range list . $title (upper .) (print (dir $title | upper) "/" (base $title)) (print (dir $title) "/" (base $title | upper)) }}
{{- $isKnown = or $isKnown (ne (dateInZone "MST" 0 .) "UTC") }}
{{- end }}
{{- end }}
{{- if $isKnown }}true{{ end }}
{{- end }}
