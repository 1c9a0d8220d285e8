#!/usr/bin/env bash
# Prints every account, and then each change, as JSON. It resumes without a gap after a lost connection.
cursor=
while true; do
  while IFS= read -r line; do
    case $line in
      'id: '*) id=${line#id: } ;;
      'data: {"kind"'*) echo "${line#data: }" ;;
      '') cursor=${id:-} ;; # The event is complete.
      '{"error"'*) # The watch did not start.
        echo "$line" >&2
        [[ $line == *'"retry":true'* ]] || exit 1 ;;
    esac
  done < <(curl -sSN "https://$KRITA_ADDRESS/v1/watch?prefix=account/&initial=true" \
    -H "Authorization: Bearer $KRITA_TOKEN" -H "Last-Event-ID: $cursor")
  sleep 1
done
