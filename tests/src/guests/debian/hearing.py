"""Sends frames from all guests to everybody, and prints which guests hear which.

Each argument is a group of namespaces that are expected to hear each other: lamp,plug camera,door
"""

import ctypes
import select
import socket
import sys
import time

FOR_EXPERIMENTS = 0x88B5
EVERYBODY = b"\xff" * 6
HEARD_WITHIN = 20
ANSWERED_WITHIN = 0.5

libc = ctypes.CDLL(None)


def card_of(guest):
    """The network card of a guest, which is called eth0."""
    with open(f"/run/netns/{guest}") as namespace:
        assert libc.setns(namespace.fileno(), 0) == 0, guest
    card = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    card.bind(("eth0", FOR_EXPERIMENTS))
    return card


groups = [set(group.split(",")) for group in sys.argv[1:]]
cards = {card_of(guest): guest for group in groups for guest in group}
heard = {guest: set() for guest in cards.values()}


def exchange():
    """Every guest says its name once."""
    for card, guest in cards.items():
        header = EVERYBODY + card.getsockname()[4] + FOR_EXPERIMENTS.to_bytes(2, "big")
        card.send(header + guest.encode().ljust(46))
    while ready := select.select(list(cards), [], [], ANSWERED_WITHIN)[0]:
        for card in ready:
            heard[cards[card]].add(card.recv(1500)[14:].decode().strip())


deadline = time.monotonic() + HEARD_WITHIN
while time.monotonic() < deadline and not all(group - {guest} <= heard[guest] for group in groups for guest in group):
    exchange()
# Now that everything works, nobody else may hear anything.
exchange()
for guest, others in sorted(heard.items()):
    print(f"{guest}:", *sorted(others))
