files() {
    qemu-img create -q -f qcow2 mine.qcow2 8M
    qemu-io -c 'write -P 7 0 3M' mine.qcow2 >/dev/null
    local operation
    operation=$(rest '/images/mine?file.format=qcow2' --upload-file mine.qcow2 | jq -r .id)
    says '"state":"done"' rest "/operations/$operation/wait"
    says mine plasmavmc image list
    # An upload that breaks off stores nothing.
    refuses '' rest '/images/half?file.format=qcow2' --upload-file mine.qcow2 --limit-rate 500K --max-time 1
    soon says 'no operations in progress' plasmavmc op list
    refuses '' says half plasmavmc image list
    soon says 'robot \(10.77.0.13, token scripts\) called CreateVm demo' plasmavmc events --by robot
}

# As Python does from 3.13 on.
strict_tls() {
    python - <<'END'
import ssl, urllib.request
tls = ssl.create_default_context(cafile="ca.pem")
tls.verify_flags |= ssl.VERIFY_X509_STRICT
urllib.request.urlopen("https://10.77.0.11:50051/api/v1/openapi.json", context=tls).read()
END
}
