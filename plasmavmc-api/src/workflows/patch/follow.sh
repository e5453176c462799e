# Says whether the work goes on, or how it ended and its last lines. Fails if systemd does not answer just now.
state=$(systemctl show --property=ActiveState --value plasmavmc-patch.service) && [ -n "$state" ] || exit 1
case $state in
inactive | failed)
    echo "result=$(cat /run/plasmavmc-patch/result 2>/dev/null || echo lost)"
    tail -n 5 /var/log/plasmavmc-patch.log 2>/dev/null | sed 's/^/said=/'
    ;;
*) echo result=none ;;
esac
exit 0
