// The network cards of a VM, its forwarded ports, and its firewall.
import { create } from '@bufbuild/protobuf';
import { BrickWall, Network, Plus } from 'lucide';
import { api } from '../../../api';
import {
  type ExposedPort,
  ExposedPortSchema,
  type Nic,
  NicModel,
  NicSchema,
  StaticIpSchema,
} from '../../../gen/spec_pb';
import type { Vm } from '../../../gen/vm_pb';
import { words } from '../../../format';
import { Check, Field, Mistakes, numbered, wrongNumber } from '../../../parts/form';
import { useLoaded } from '../../../parts/load';
import { Menu } from '../../../parts/menu';
import { Button, Section, Table } from '../../../parts/show';
import { isOperator } from '../../../session';
import { networkOption } from '../../networks';
import { openChange } from '../change';
import { Devices, freeName, named, removal, removeDevice, typedLimit } from './devices';

const MODELS = { [NicModel.VIRTIO]: 'VirtIO', [NicModel.E1000]: 'Intel E1000' };

const networkOf = ({ network }: Partial<Nic> = {}) => (network?.case === 'named' ? network.value : '');
const networkText = ({ network }: Nic) =>
  network.case === 'user' ? 'user-mode network' : `${network.case === 'bridge' ? 'bridge ' : ''}${network.value}`;

/** Without a name, a card is added. */
const editCard = (vm: Vm, name?: string) =>
  openChange(vm, {
    title: name ? `Network card ${name}` : 'Add a network card',
    action: name ? 'Save' : 'Add',
    exists: (spec) => !name || !!named(spec.nics, name),
    read(spec) {
      const nic = named(spec.nics, name);
      const { mac = '', address = '', model = NicModel.VIRTIO, bandwidthMb } = nic ?? {};
      return {
        network: nic ? networkOf(nic) : networkOf(spec.nics[0]) || 'private',
        mac,
        address,
        model: `${model}`,
        bandwidth_mb: typedLimit(bandwidthMb),
        any_mac: nic?.anyMac ? 'yes' : '',
        vlans: nic?.vlans.join(', ') ?? '',
        extra_addresses: nic?.extraAddresses.join(', ') ?? '',
        static_ip: nic?.staticIp?.address ?? '',
        gateway: nic?.staticIp?.gateway ?? '',
        name_servers: nic?.staticIp?.nameServers.join(', ') ?? '',
      };
    },
    write(spec, { network, mac, address, model, bandwidth_mb, ...more }) {
      Mistakes.check({
        bandwidth_mb: wrongNumber(bandwidth_mb, 1e6),
        vlans: words(more.vlans)
          .map((vlan) => wrongNumber(vlan, 4094, 1))
          .find(Boolean),
      });
      if (!name) spec.nics.push(create(NicSchema, { name: freeName(spec, 'net', spec.nics.length) }));
      const nic = (named(spec.nics, name) ?? spec.nics.at(-1)) as Nic;
      // An address belongs to its network.
      nic.address = network !== networkOf(nic) && address === nic.address ? '' : address.trim();
      if (network) nic.network = { case: 'named', value: network };
      if (Number(model) !== nic.model) nic.queues = 0;
      Object.assign(nic, { mac: mac.trim(), model: Number(model), bandwidthMb: BigInt(bandwidth_mb) });
      const ip = {
        address: more.static_ip.trim(),
        gateway: more.gateway.trim(),
        nameServers: words(more.name_servers),
      };
      Object.assign(nic, {
        anyMac: !!more.any_mac,
        vlans: words(more.vlans).map(Number),
        extraAddresses: words(more.extra_addresses),
        staticIp: ip.address ? create(StaticIpSchema, ip) : undefined,
      });
    },
    Fields({ form }) {
      const networks = useLoaded(() => api.networks.listNetworks({})).data?.networks ?? [];
      const options = networks.map(networkOption);
      const isPrivate = !!networks.find(({ name }) => name === form.values.network)?.subnet;
      return (
        <>
          <Field
            label="Network"
            options={form.values.network ? options : [['', 'unchanged'], ...options]}
            {...form.field('network')}
          />
          <details>
            <summary>Advanced</summary>
            <div class="row">
              <Field label="MAC address" hint="Empty: automatic." {...form.field('mac')} />
              {isPrivate && <Field label="IP address" hint="Empty: automatic." {...form.field('address')} />}
            </div>
            <div class="row">
              <Field label="Model" options={numbered(MODELS)} {...form.field('model')} />
              <Field label="Bandwidth limit (MiB/s)" hint="Empty: no limit." {...form.field('bandwidth_mb')} />
            </div>
            {(isPrivate || form.values.extra_addresses) && (
              <Field
                label="Extra addresses"
                hint="Other IP addresses that the guest may use, for example for MetalLB."
                {...form.field('extra_addresses')}
              />
            )}
            {(!isPrivate || form.values.static_ip || form.values.vlans || form.values.any_mac) && (
              <>
                <Field
                  label="Fixed address"
                  hint="Such as 192.168.1.2/24, set by cloud-init. Empty: DHCP."
                  {...form.field('static_ip')}
                />
                {form.values.static_ip && (
                  <div class="row">
                    <Field label="Gateway" {...form.field('gateway')} />
                    <Field label="DNS servers" {...form.field('name_servers')} />
                  </div>
                )}
                <Field label="Tagged VLANs (trunk)" hint="For a router, such as 10, 20." {...form.field('vlans')} />
                <Check
                  label="Allow other MAC addresses"
                  hint="For CARP, VRRP, bridges and macvlan in the guest."
                  {...form.field('any_mac')}
                />
              </>
            )}
          </details>
        </>
      );
    },
  });

export function NetworkCards({ vm }: { vm: Vm }) {
  const consequence = 'The guest loses its connections through this card.';
  return (
    <Devices<Nic>
      title="Network cards"
      icon={Network}
      add={['Add a network card', () => editCard(vm)]}
      items={vm.spec?.nics}
      columns={{
        Network: networkText,
        'IP address': ({ address, staticIp }) => address || staticIp?.address,
        'MAC address': ({ mac }) => <code>{mac}</code>,
        Model: ({ model }) => MODELS[model],
      }}
      buttons={({ name }) => (
        <Button label={`Edit ${name}`} onClick={() => editCard(vm, name)}>
          Edit…
        </Button>
      )}
      menu={({ name }) => [removal(() => removeDevice(vm, 'nics', name, consequence))]}
    />
  );
}

/** Without `known`, a port is added. */
const forwardPort = (vm: Vm, known?: ExposedPort) =>
  openChange(vm, {
    title: 'Forward a port',
    action: known ? 'Save' : 'Add',
    read: () => ({
      port: `${known?.port ?? ''}`,
      guest_port: `${known?.guestPort ?? ''}`,
      udp: known?.udp ? 'yes' : '',
    }),
    write(spec, { port, guest_port, udp }) {
      Mistakes.check({
        port: wrongNumber(port, 65_535, 1),
        guest_port: guest_port && wrongNumber(guest_port, 65_535, 1),
      });
      const added = create(ExposedPortSchema, {
        port: Number(port),
        guestPort: Number(guest_port || port),
        udp: !!udp,
      });
      spec.exposedPorts = [...spec.exposedPorts.filter(({ port }) => port !== known?.port), added];
    },
    Fields: ({ form, vm }) => (
      <>
        <p>
          TCP connections to this port of any host reach the VM, wherever it runs. A service of a host cannot start
          while its port is forwarded.
          {!vm.spec?.nics.some(({ address }) => address) && ' The VM needs a card in a private network.'}
        </p>
        <div class="row">
          <Field label="Port on the hosts" hint="Such as 8080." {...form.field('port')} />
          <Field label="Port in the VM" hint="Leave empty for the same port." {...form.field('guest_port')} />
        </div>
        <Check label="Forward UDP, too" {...form.field('udp')} />
        {vm.spec?.allowedPorts && (
          <p class="muted">The firewall lets everybody use this port, unless a rule limits it to some addresses.</p>
        )}
      </>
    ),
  });

const closePort = (vm: Vm, closed: number) =>
  openChange(vm, {
    title: `Stop forwarding port ${closed}?`,
    action: 'Remove',
    isDangerous: true,
    read: () => ({}),
    write: (spec) => (spec.exposedPorts = spec.exposedPorts.filter(({ port }) => port !== closed)),
    Fields: () => <p>The hosts no longer accept connections at this port.</p>,
  });

const editFirewall = (vm: Vm) =>
  openChange(vm, {
    title: 'Firewall',
    read: (spec) => ({ allowed_ports: spec.allowedPorts, allowed_outgoing: spec.allowedOutgoing }),
    write(spec, { allowed_ports, allowed_outgoing }) {
      spec.allowedPorts = allowed_ports.replaceAll(' ', '');
      spec.allowedOutgoing = allowed_outgoing.replaceAll(' ', '');
    },
    Fields: ({ form }) => (
      <>
        <Field
          label="Allowed incoming ports"
          hint="Such as 80,8000-8100. With 22@192.168.1.0/24, only these addresses may connect. Leave empty to allow all."
          {...form.field('allowed_ports')}
        />
        <Field
          label="Allowed outgoing ports"
          hint="Such as 53,443, or all@10.0.0.5 for one destination, or none. DNS needs port 53. Ping and UDP to ports from 32768 up stay open. Leave empty to allow all."
          {...form.field('allowed_outgoing')}
        />
      </>
    ),
  });

export function Ports({ vm }: { vm: Vm }) {
  const actions = isOperator.value && (
    <>
      <Button onClick={() => editFirewall(vm)}>Edit the firewall…</Button>
      <Button icon={Plus} onClick={() => forwardPort(vm)}>
        Forward a port
      </Button>
    </>
  );
  return (
    <Section title="Ports and firewall" icon={BrickWall} actions={actions}>
      <p class="muted">
        {vm.spec?.allowedPorts
          ? `The firewall allows only the incoming ports ${vm.spec.allowedPorts}.`
          : 'The firewall allows all incoming ports.'}
        {vm.spec?.allowedOutgoing && ` Allowed outgoing ports: ${vm.spec.allowedOutgoing}.`}
      </p>
      <Table<ExposedPort>
        label="Forwarded ports"
        items={vm.spec?.exposedPorts}
        keyOf={({ port }) => `${port}`}
        columns={{
          'Port on every host': ({ port }) => port,
          'Port in the VM': ({ guestPort, udp }) => `${guestPort}${udp ? ' (TCP and UDP)' : ''}`,
          'Connect to, for example': ({ port }) => `${location.hostname}:${port}`,
          Actions:
            isOperator.value &&
            ((known) => (
              <>
                <Button label={`Edit port ${known.port}`} onClick={() => forwardPort(vm, known)}>
                  Edit…
                </Button>
                <Menu label={`Actions for port ${known.port}`} actions={[removal(() => closePort(vm, known.port))]} />
              </>
            )),
        }}
      />
    </Section>
  );
}
