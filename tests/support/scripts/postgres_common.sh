# Sourced by postgres.sh and pgbouncer.sh.

# Both servers refuse to run as root. The user `nobody` keeps one capability, because the checkout
# may be in a private directory such as /root. The securebit makes access(2) honour it.
as_user=()
[[ $EUID != 0 ]] || as_user=(
    setpriv --reuid 65534 --regid 65534 --clear-groups --pdeathsig keep
    --inh-caps +dac_override --ambient-caps +dac_override --securebits +no_setuid_fixup --
)

# Prints the authentication rules: only the superuser needs no password.
print_hba() {
    printf 'host all %s 127.0.0.1/32 %s\n' postgres trust all scram-sha-256
}
