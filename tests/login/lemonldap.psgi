# LemonLDAP::NG's portal, with the people in people.json as its demonstration accounts. Each
# password equals the account name.
use JSON;
use Lemonldap::NG::Portal::Main;
use Lemonldap::NG::Portal::UserDB::Demo;
use Plack::Builder;

open my $file, '<', $ENV{PEOPLE} or die "$ENV{PEOPLE}: $!";
my $people = decode_json( do { local $/; <$file> } );
while ( my ( $uid, $person ) = each %$people ) {
    utf8::encode( my $name = $person->{name} );
    $Lemonldap::NG::Portal::UserDB::Demo::demoAccounts{$uid} =
      { uid => $uid, cn => $name, mail => "$uid\@corp.example" };
    push @{ $Lemonldap::NG::Portal::UserDB::Demo::demoGroups{$_} }, $uid for @{ $person->{groups} };
}
builder {
    enable 'Static', path => qr{^/static/}, root => '/usr/share/lemonldap-ng/portal/htdocs';
    # Over TLS, Starman miscounts the length of a body that Perl has marked as Unicode text.
    enable sub {
        my $app = shift;
        sub {
            my $response = $app->(@_);
            utf8::downgrade( $_, 1 ) for @{ $response->[2] };
            return $response;
        }
    };
    Lemonldap::NG::Portal::Main->run( {} );
};
