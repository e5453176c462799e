#!/usr/bin/perl
# Plays usbredirect with a serial USB stick that echoes in capitals. It appends what it receives to the device's file.
use strict;
use IO::Socket::INET;

my %option = @ARGV;
open my $log, '>>', sprintf('/dev/bus/usb/%03d/%03d', split /-/, $option{'--device'}) or die "the device: $!\n";
$log->autoflush;
print $log "opened by $<\n";
my $peer = IO::Socket::INET->new($option{'--to'}) or die "connect: $!\n";
my %descriptor = (
    0x100 => pack('H*', '120100020200004009120100000100000001'),
    0x200 => pack('H*', '090243000201008032090400000102020100052400100105240100010424020205240600010705830308000a'
        . '09040100020a0000000705020240000007058102400000'),
);
my ($HELLO, $CONNECT, $INTERFACES, $ENDPOINTS, $SET_CONFIG, $CONFIG, $START_IRQ, $STOP_IRQ, $IRQ, $CANCEL, $CONTROL, $BULK) =
    (0, 1, 4, 5, 6, 8, 15, 16, 17, 21, 100, 101);

sub take { my $data = ''; sysread $peer, $data, $_[0] - length $data, length $data or exit while length $data < $_[0]; $data }
sub give { syswrite $peer, pack('VVQ<', $_[0], length $_[2], $_[1]) . $_[2] }

# xHCI needs packet sizes, 64-bit ids and 32-bit lengths.
syswrite $peer, pack('VVVa64V', $HELLO, 68, 0, 'stick', 0b1110000);
take((unpack 'VVV', take(12))[1]);
my @types = (255) x 32;
@types[0, 16, 2, 17, 19] = (0, 0, 2, 2, 3);
give($INTERFACES, 0, pack('V(a32)4', 2, "\0\1", "\2\x0a", "\2\0", "\1\0"));
give($ENDPOINTS, 0, pack('C32C32C32v32', @types, (10) x 32, (0) x 32, (64) x 32));
give($CONNECT, 0, pack('C4vv', 1, 2, 0, 0, 0x1209, 1));
my ($echo, @reads) = ('');
while (1) {
    my ($kind, $length, $id) = unpack 'VVQ<', take(16);
    my $body = take($length);
    if ($kind == $SET_CONFIG) { give($CONFIG, $id, "\0$body") }
    elsif ($kind == $START_IRQ || $kind == $STOP_IRQ) { give($IRQ, $id, "\0$body") }
    elsif ($kind == $CANCEL && grep { $_ == $id } @reads) {
        @reads = grep { $_ != $id } @reads;
        give($BULK, $id, pack('CCvVv', 0x81, 1, 0, 0, 0));
    } elsif ($kind == $CONTROL) {
        my ($endpoint, $request, $type, undef, $value, $index, $wanted) = unpack 'C4v3', $body;
        my $is_read = $endpoint & 0x80;
        my $data = $is_read ? substr($descriptor{$value} // '', 0, $wanted) : '';
        my $status = $is_read && $data eq '' ? 4 : 0;
        give($CONTROL, $id, pack('C4v3', $endpoint, $request, $type, $status, $value, $index, $is_read ? length $data : $wanted) . $data);
    } elsif ($kind == $BULK && ord $body == 0x81) { push @reads, $id }
    elsif ($kind == $BULK) {
        print $log substr($body, 10);
        $echo .= uc substr($body, 10);
        give($BULK, $id, substr($body, 0, 10));
    }
    if ($echo ne '' && @reads) {
        give($BULK, shift @reads, pack('CCvVv', 0x81, 0, length $echo, 0, 0) . $echo);
        $echo = '';
    }
}
