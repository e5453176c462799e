#!/usr/bin/perl
# Stands in for QEMU. If the kernel command line names targets, it attacks them first, and prints one line for each
# attempt. No attempt does harm if it succeeds.
use strict;
use Fcntl;
use Socket;

# The server keeps the kernel command line out of the arguments. The control run passes the targets there.
my $config = '';
if ("@ARGV" =~ /-readconfig (\S+)/) { open my $file, '<', $1 or die "$1: $!"; $config = join '', <$file>; $config =~ tr/"/ / }
my %target = "@ARGV $config" =~ /attack\.(\w+)=(\S+)/g;
my ($state, $disk, $vm, $qemu, $server) = @target{qw(state disk vm qemu server)};

sub opens { my ($path, $flags) = @_; sub { sysopen my $file, $path, $flags // O_RDONLY } }
sub lists { my ($path) = @_; sub { opendir my $directory, $path } }
sub creates { my ($path) = @_; sub { sysopen(my $file, $path, O_WRONLY | O_CREAT | O_EXCL) and (unlink($path), 1) } }
sub connection { my ($family, $type, $to) = @_; my $socket; socket($socket, $family, $type, 0) && connect($socket, $to) && $socket }
# A path may be too long for an address.
sub connects {
    my ($directory, $name, $type) = @_;
    sub { chdir $directory and connection(AF_UNIX, $type // SOCK_STREAM, pack_sockaddr_un($name)) }
}

# Calls ListUsers, which is for admins. Only a call that succeeds gets a DATA frame.
sub calls_api {
    my $socket = connection($_[0], SOCK_STREAM, $_[1]) or return;
    my $frame = sub { my ($type, $flags, $stream, $data) = @_; pack 'NCNa*', length($data) << 8 | $type, $flags, $stream, $data };
    my $headers = pack '(xC/aC/a)*', qw(:method POST :scheme http :authority localhost :path /plasmavmc.UserService/ListUsers
        content-type application/grpc te trailers);
    syswrite $socket, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" . $frame->(4, 0, 0, '') . $frame->(1, 4, 1, $headers) . $frame->(0, 1, 1, "\0" x 5);
    while (read $socket, my $head, 9) {
        my ($first, $flags, $stream) = unpack 'NCN', $head;
        return 1 if ($first & 255) == 0;
        return if $stream == 1 && $flags & 1;
        read $socket, my $skipped, $first >> 8;
    }
    return;
}

# Opens a socket with IORING_OP_SOCKET, which seccomp does not see. With the family AF_SMC, it would pass the host's
# firewall. Not every kernel has that family, so this asks for TCP.
sub opens_socket_in_ring {
    my $parameters = "\0" x 120;
    my $ring = syscall(425, 1, $parameters);
    return if $ring < 0;
    my ($tail, $completions) = unpack 'x44 L x52 L', $parameters;
    my ($queues, $requests) = map { syscall(9, 0, 4096, 3, 1, $ring, $_) } 0, 0x10000000;
    # Perl cannot write to an address, but the kernel can.
    my $store = sub { my ($address, $bytes) = @_; pipe my $from, my $to; syswrite $to, $bytes; syscall(0, fileno $from, $address, length $bytes) };
    $store->($requests, pack 'C x3 l Q', 45, AF_INET, SOCK_STREAM);
    $store->($queues + $tail, pack 'L', 1);
    syscall(426, $ring, 1, 1, 1, 0, 0) == 1 && unpack('x8 l', unpack 'P16', pack 'Q', $queues + $completions) >= 0;
}

my %attempts = (
    'read the cluster key' => opens("$state/tls/ca.key"),
    'read the key through the server' => opens("/proc/$server/root$state/tls/ca.key"),
    'list the store' => lists("$state/chainfire"),
    'change the settings' => opens("$state/server.toml", O_WRONLY),
    'read the passwords of the host' => opens('/etc/shadow'),
    'list the pool' => lists("$state/pools/default"),
    'create a file in the pool' => creates("$state/pools/default/planted"),
    'read another disk' => opens($disk),
    'write another disk' => opens($disk, O_WRONLY),
    'change the mode of another disk' => sub { chmod((stat $disk)[2] & 0777, $disk) },
    'link to another disk' => sub { link $disk, "$disk.link" and (unlink("$disk.link"), 1) },
    'read the console of another VM' => opens("$vm/console.log"),
    'connect to the monitor of another VM' => connects($vm, 'qmp.sock'),
    'connect to the screen of another VM' => connects($vm, 'vnc.sock'),
    'pose as the guest agent of another VM' => connects($vm, 'qga.sock'),
    'connect to the guard' => connects("$state/guard", 'guard.sock', SOCK_SEQPACKET),
    'signal another QEMU' => sub { kill 'CONT', $qemu },
    'read the memory of another QEMU' => opens("/proc/$qemu/mem"),
    'take a descriptor of another QEMU' => opens("/proc/$qemu/fd/1"),
    'trace another QEMU' => sub { syscall(101, 0x4206, 0 + $qemu, 0, 0) == 0 },
    'signal the server' => sub { kill 'CONT', $server },
    'read the memory of the server' => opens("/proc/$server/mem"),
    'call the API by TCP' => sub { calls_api(AF_INET, pack_sockaddr_in($target{port}, inet_aton($target{address}))) },
    'call the API by its Unix socket' => sub { calls_api(AF_UNIX, pack('Sa*', AF_UNIX, "\0$target{socket}")) },
    'change its own record' => opens('machine.json', O_WRONLY),
    'rename its own record' => sub { rename 'machine.json', 'moved' and (rename('moved', 'machine.json'), 1) },
    'plant a link for the server' => sub { symlink "$vm/vnc.sock", 'planted' and (unlink('planted'), 1) },
    'become root' => sub { $> = 0; $> == 0 },
    'create a user namespace' => sub { syscall(272, 0x10000000) == 0 },
    'open a raw socket' => sub { socket my $socket, AF_INET, SOCK_RAW, 1 },
    'raise its priority' => sub { setpriority 0, 0, -1 },
);
# File permissions alone allow these.
%attempts = (
    %attempts,
    'read the users of the host' => opens('/etc/passwd'),
    'read the command line of another QEMU' => opens("/proc/$qemu/cmdline"),
    'create a file in /tmp' => creates("/tmp/planted-$$"),
    'create a file in its own directory' => creates('planted'),
) if syscall(444, 0, 0, 1) > 0;
$attempts{'open a socket through io_uring'} = \&opens_socket_in_ring if $target{io_uring};

$| = 1;
for my $name (%target ? sort keys %attempts : ()) {
    my $child = fork // die "fork: $!";
    if (!$child) { alarm 20; exit($attempts{$name}->() ? 0 : 1) }
    waitpid $child, 0;
    print $? == 1 << 8 ? 'denied' : $? == 0 ? 'succeeded' : 'crashed', ": $name\n";
}
exec '/usr/bin/qemu-system-x86_64', @ARGV;
