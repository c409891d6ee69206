#!/usr/bin/perl
# member-pre-stop.pl CLUSTER STORE GRACE_PERIOD: keeps the leader of a deleted pod running until a pod that stays can succeed it.
#
# It changes nothing. When it exits, for whatever reason, the agent receives SIGTERM and hands over as in any shutdown. The caller limits
# its time. Perl comes with Debian's PostgreSQL packages, and is the image's only JSON parser.
use strict;
use warnings;
use File::Basename qw(dirname);
use JSON::PP qw(decode_json);
use List::Util qw(any first max);
use Time::HiRes qw(sleep);

my ($cluster, $store, $grace_period) = @ARGV;
my $me = $ENV{PATRONI_NAME};
my $selector = "labelSelector=application%3Dquorate,cluster-name%3D$cluster";

sub get {
    my ($group, $resource) = @_;
    open(my $response, '-|', 'sh', dirname($0) . '/member-api.sh', $group, $resource) or die "cannot start sh: $!\n";
    my $json = join('', <$response>);
    close($response) or die "preStop: not waiting for a successor\n";
    return decode_json($json);
}

# The annotations of the objects that hold the cluster state, by the object's name.
sub read_state {
    my $objects = get('api/v1', "$store?$selector")->{items};
    return {map { $_->{metadata}{name} => $_->{metadata}{annotations} // {} } @$objects};
}

sub is_on {
    my ($setting) = @_;
    return ($setting // '') =~ /^(1|true|on|yes|quorum)$/i;
}

sub member {
    my ($pod, $replicas) = @_;
    my $metadata = $pod->{metadata};
    my $status = decode_json($metadata->{annotations}{status} // '{}');
    my ($ordinal) = $metadata->{name} =~ /(\d+)$/;
    my $is_ready = any { $_->{type} eq 'Ready' && $_->{status} eq 'True' } @{$pod->{status}{conditions} // []};
    return {
        name => $metadata->{name},
        tags => $status->{tags} // {},
        priority => $status->{tags}{sync_priority} // 1,
        grace_period => $metadata->{deletionGracePeriodSeconds} // 0,
        # A scale-down deletes its pods one after another.
        is_leaving => defined($metadata->{deletionTimestamp}) || $ordinal >= $replicas,
        is_running => ($status->{state} // '') eq 'running',
        is_streaming => ($status->{replication_state} // '') eq 'streaming',
        is_ready => $is_ready,
    };
}

sub read_members {
    my $replicas = get('apis/apps/v1', "statefulsets/$cluster")->{spec}{replicas};
    return map { member($_, $replicas) } @{get('api/v1', "pods?$selector")->{items}};
}

# The leader makes a standby synchronous as soon as it streams, which can be before its pod is ready.
sub can_succeed {
    my ($member, $is_synchronous) = @_;
    return 0 if $member->{is_leaving} || $member->{tags}{nofailover};
    return 0 if $is_synchronous && ($member->{tags}{nosync} || $member->{priority} <= 0);
    return $member->{is_ready} || $member->{is_streaming};
}

# Returns what the leader must wait for, or nothing if the agent may stop.
sub obstacle {
    my $state = read_state();
    my $lock = $state->{$store eq 'endpoints' ? $cluster : "$cluster-leader"};
    my $config = decode_json($state->{"$cluster-config"}{config} // '{}');
    return if ($lock->{leader} // '') ne $me || is_on($config->{pause});

    my @members = read_members();
    my $leader = first { $_->{name} eq $me } @members;
    return unless $leader && $leader->{is_running};
    # A failed probe or a shorter grace period leaves no time to spare.
    return if $leader->{grace_period} < $grace_period;

    my $is_synchronous = is_on($config->{synchronous_mode}) && !$config->{standby_cluster};
    my @others = grep { $_ != $leader } @members;
    my @candidates = grep { can_succeed($_, $is_synchronous) } @others;
    return unless @candidates;

    # It could win the election and then stop, before any other member has its commits.
    my $leaving = first { $_->{is_leaving} && $_->{is_running} && $_->{is_ready} } @others;
    return "$leaving->{name} to stop" if $leaving;

    # While the leader replaces its synchronous standby, no member may succeed it. So wait for its final choice.
    my $highest = max(map { $_->{priority} } @candidates);
    my @successors = map { $_->{name} } grep { $_->{priority} == $highest } @candidates;
    my $names = join(' or ', @successors);
    if ($is_synchronous) {
        my %listed = map { $_ => 1 } split(/,/, $state->{"$cluster-sync"}{sync_standby} // '');
        return "$names to become synchronous" unless any { $listed{$_} } @successors;
    }
    if (is_on($config->{failsafe_mode})) {
        my $listed = decode_json($lock->{failsafe} || '{}');
        return "$names to enter the failsafe list" unless any { $listed->{$_} } @successors;
    }
    return;
}

my $logged = '';
while (my $obstacle = obstacle()) {
    warn "preStop: waiting for $obstacle\n" if $obstacle ne $logged;
    $logged = $obstacle;
    sleep(0.5);
}
