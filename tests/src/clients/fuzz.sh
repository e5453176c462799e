# As an admin, so that requests reach the services. Left out are the streams that never end, and the calls that take
# the cluster or the token away from the fuzzer, or wait for long.
fuzz() {
    local token options=() call
    plasmavmc user add fuzzer --role admin >/dev/null
    token=$(plasmavmc user token create fuzzer schemathesis --save-ca ca.pem --quiet)
    bare web >/dev/null
    for call in WatchEvents WatchVms WatchOverview WatchOperation RotateAuthority RemoveHost SetTimings UpdateUser DeleteUser; do
        options+=(--exclude-operation-id $call)
    done
    schemathesis run https://10.77.0.10:50051/api/v1/openapi.json --tls-verify ca.pem --header "Authorization: Bearer $token" \
        --checks not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,response_headers_conformance \
        --phases examples,coverage,fuzzing --max-examples 20 --seed 1 --request-timeout 40 --suppress-health-check all \
        --warnings off "${options[@]}"
    says '3 of 3 online' plasmavmc cluster status
}
