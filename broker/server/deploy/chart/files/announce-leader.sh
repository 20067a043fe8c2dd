# Points the clients' Service at this pod while its member leads.
#
# Readiness cannot select the leader: rolling upgrades and the disruption budget need the followers
# to be ready too.
# The update is repeated, which corrects a late update from the previous leader.
trap exit TERM
account=/etc/corriere/account
host=$KUBERNETES_SERVICE_HOST
case $host in *:*) host="[$host]" ;; esac

while true; do
  if curl --silent --fail --max-time 2 --output /dev/null http://127.0.0.1:9464/health/ready; then
    # The token goes through standard input, to keep it out of the process list.
    printf 'Authorization: Bearer %s\n' "$(cat $account/token)" |
      curl --silent --show-error --fail --max-time 5 --output /dev/null --cacert $account/ca.crt --header @- \
        --request PATCH --header 'Content-Type: application/merge-patch+json' \
        --data "{\"spec\": {\"selector\": {\"statefulset.kubernetes.io/pod-name\": \"$POD\"}}}" \
        "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$NAMESPACE/services/$SERVICE" &&
      sleep 4
  fi
  sleep 1
done
