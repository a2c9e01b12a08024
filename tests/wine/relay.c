/* Relays a program's BitLocker and storage WMI calls to bitlocker.py on the local port PORT. The
 * relay contains no BitLocker logic.
 *
 * It is registered as the library of WbemLocator, so the agent is tested as it is shipped. Wine
 * still handles the other namespaces.
 *
 * A request is a line with a verb and its arguments, one line for each parameter, and an empty
 * line. The response has an empty line after each object. Parameters and properties are "name,
 * kind, value", separated by tabs. A null property or parameter has no value.
 *
 * Only the methods that the agent calls are implemented. Calling any other method of these
 * interfaces terminates the program, which fails the test case. */
#define CONST_VTABLE
#define COBJMACROS
#include <winsock2.h>
#include <wbemidl.h>
#include <stdio.h>

enum { TEXT_BYTES = 16384, PROPERTIES = 8 };

/* Objects that live as long as the process are not reference-counted. */
#define LASTING(Interface) \
    static HRESULT WINAPI Interface##_as(Interface *self, REFIID iid, void **out) { return as(self, &IID_##Interface, iid, out); } \
    static ULONG WINAPI Interface##_stays(Interface *self) { return 1; }
#define LASTING_METHODS(Interface) .QueryInterface = Interface##_as, .AddRef = Interface##_stays, .Release = Interface##_stays

static HRESULT as(void *self, REFIID own, REFIID wanted, void **out)
{
    *out = IsEqualIID(wanted, own) || IsEqualIID(wanted, &IID_IUnknown) ? self : NULL;
    return *out ? S_OK : E_NOINTERFACE;
}

/* Sends the request and overwrites it with the response. A response without even an empty line
 * means that the test refused the request. */
static HRESULT ask(char text[TEXT_BYTES])
{
    WSADATA sockets;
    struct sockaddr_in test = {.sin_family = AF_INET, .sin_port = htons(PORT), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    if (WSAStartup(MAKEWORD(2, 2), &sockets)) return WBEM_E_TRANSPORT_FAILURE;
    SOCKET line = socket(AF_INET, SOCK_STREAM, 0);
    int length = strlen(text), have = 0, more = -1;
    if (!connect(line, (struct sockaddr *)&test, sizeof test) && send(line, text, length, 0) == length)
        while ((more = recv(line, text + have, TEXT_BYTES - 1 - have, 0)) > 0) have += more;
    closesocket(line);
    text[have] = 0;
    return more == 0 && have > 0 ? S_OK : WBEM_E_TRANSPORT_FAILURE;
}

/* Objects: a volume, a method's parameters, a method's result, and the class, which has no
 * properties. */

typedef struct { WCHAR name[64]; CIMTYPE kind; VARIANT value; } Property;
typedef struct { IWbemClassObject com; LONG holders; int count; Property properties[PROPERTIES]; } Object;
static const IWbemClassObjectVtbl OBJECT;

static BSTR wide(const char *text)
{
    BSTR made = SysAllocStringLen(NULL, strlen(text));
    mbstowcs(made, text, strlen(text));
    return made;
}

/* Converts a value to the form that WMI returns: unsigned numbers are also VT_I4. Array items
 * are separated by spaces. */
static VARIANT value_of(CIMTYPE kind, char *text)
{
    VARIANT value = {.vt = VT_NULL};
    if (!text) return value;
    if (kind == CIM_STRING) return (VARIANT){.vt = VT_BSTR, .bstrVal = wide(text)};
    if (kind == CIM_BOOLEAN) return (VARIANT){.vt = VT_BOOL, .boolVal = atoi(text) ? VARIANT_TRUE : VARIANT_FALSE};
    if (kind == CIM_UINT32 || kind == CIM_UINT16) return (VARIANT){.vt = VT_I4, .lVal = strtoul(text, NULL, 10)};
    VARTYPE item = kind == (CIM_STRING | CIM_FLAG_ARRAY) ? VT_BSTR : VT_UI1;
    value = (VARIANT){.vt = VT_ARRAY | item, .parray = SafeArrayCreateVector(item, 0, 0)};
    char *rest;
    LONG at = 0;
    for (char *word = strtok_r(text, " ", &rest); word; word = strtok_r(NULL, " ", &rest), at++) {
        SafeArrayRedim(value.parray, &(SAFEARRAYBOUND){.cElements = at + 1});
        if (item == VT_BSTR) ((BSTR *)value.parray->pvData)[at] = wide(word);
        else ((BYTE *)value.parray->pvData)[at] = atoi(word);
    }
    return value;
}

static Object *empty_object(void)
{
    Object *made = calloc(1, sizeof *made);
    *made = (Object){.com = {&OBJECT}, .holders = 1};
    return made;
}

/* Parses the next object of a response. Returns NULL if there is none. */
static IWbemClassObject *next_object(char **answer)
{
    char *lines = *answer, *end = strstr(lines, "\n\n"), *rest;
    if (!end) return NULL;
    *end = 0;
    *answer = end + 2;
    Object *made = empty_object();
    for (char *line = strtok_r(lines, "\n", &rest); line && made->count < PROPERTIES; line = strtok_r(NULL, "\n", &rest)) {
        Property *property = &made->properties[made->count++];
        char *kind = strchr(line, '\t'), *value = strchr(kind + 1, '\t');
        mbstowcs(property->name, line, kind - line);
        property->kind = atoi(kind + 1);
        property->value = value_of(property->kind, value ? value + 1 : NULL);
    }
    return &made->com;
}

static Property *named(IWbemClassObject *self, LPCWSTR name)
{
    Object *object = (Object *)self;
    for (Property *property = object->properties; property < object->properties + object->count; property++)
        if (!lstrcmpiW(property->name, name)) return property;
    return NULL;
}

static ULONG WINAPI object_hold(IWbemClassObject *self) { return InterlockedIncrement(&((Object *)self)->holders); }

static ULONG WINAPI object_drop(IWbemClassObject *self)
{
    Object *object = (Object *)self;
    ULONG left = InterlockedDecrement(&object->holders);
    if (left) return left;
    while (object->count--) VariantClear(&object->properties[object->count].value);
    free(object);
    return 0;
}

static HRESULT WINAPI object_read(IWbemClassObject *self, LPCWSTR name, LONG flags, VARIANT *value, CIMTYPE *kind, LONG *flavor)
{
    Property *property = named(self, name);
    if (!property) return WBEM_E_NOT_FOUND;
    if (kind) *kind = property->kind;
    VariantInit(value);
    return VariantCopy(value, &property->value);
}

static HRESULT WINAPI object_write(IWbemClassObject *self, LPCWSTR name, LONG flags, VARIANT *value, CIMTYPE kind)
{
    Property *property = named(self, name);
    if (!property) return WBEM_E_NOT_FOUND;
    BOOL fits = (property->kind == CIM_STRING && value->vt == VT_BSTR) || (property->kind == CIM_UINT32 && value->vt == VT_I4);
    return fits ? VariantCopy(&property->value, value) : WBEM_E_TYPE_MISMATCH;
}

static HRESULT WINAPI object_signature(IWbemClassObject *self, LPCWSTR method, LONG flags, IWbemClassObject **takes, IWbemClassObject **gives)
{
    char text[TEXT_BYTES], *answer = text;
    snprintf(text, sizeof text, "signature\t%ls\n\n", method);
    HRESULT asked = ask(text);
    if (FAILED(asked)) return asked;
    if (takes) *takes = next_object(&answer);
    if (gives) *gives = NULL;
    return S_OK;
}

/* Creates a new signature on each call, so that it can serve as its own instance. */
static HRESULT WINAPI object_instance(IWbemClassObject *self, LONG flags, IWbemClassObject **instance)
{
    object_hold(*instance = self);
    return S_OK;
}

static const IWbemClassObjectVtbl OBJECT = {
    .AddRef = object_hold, .Release = object_drop, .Get = object_read, .Put = object_write, .GetMethod = object_signature, .SpawnInstance = object_instance,
};

/* The results of a query. */

typedef struct { IEnumWbemClassObject com; LONG holders; char *rest, text[TEXT_BYTES]; } Found;

static ULONG WINAPI found_hold(IEnumWbemClassObject *self) { return InterlockedIncrement(&((Found *)self)->holders); }

static ULONG WINAPI found_drop(IEnumWbemClassObject *self)
{
    ULONG left = InterlockedDecrement(&((Found *)self)->holders);
    if (!left) free(self);
    return left;
}

static HRESULT WINAPI found_next(IEnumWbemClassObject *self, LONG patience, ULONG wanted, IWbemClassObject **objects, ULONG *count)
{
    for (*count = 0; *count < wanted; ++*count)
        if (!(objects[*count] = next_object(&((Found *)self)->rest))) return WBEM_S_FALSE;
    return S_OK;
}

static const IEnumWbemClassObjectVtbl FOUND = {.AddRef = found_hold, .Release = found_drop, .Next = found_next};

/* The BitLocker namespace. COM treats it as a proxy whose security can be set. */

LASTING(IClientSecurity)

static HRESULT WINAPI secure(IClientSecurity *self, IUnknown *proxy, DWORD by, DWORD rights, OLECHAR *server, DWORD level, DWORD acting, void *as_whom, DWORD more)
{
    return S_OK;
}

static IClientSecurity security = {&(const IClientSecurityVtbl){LASTING_METHODS(IClientSecurity), .SetBlanket = secure}};

LASTING(IWbemServices)

static HRESULT WINAPI namespace_as(IWbemServices *self, REFIID iid, void **out)
{
    return SUCCEEDED(IWbemServices_as(self, iid, out)) ? S_OK : IClientSecurity_as(&security, iid, out);
}

static HRESULT WINAPI namespace_class(IWbemServices *self, const BSTR name, LONG flags, IWbemContext *context, IWbemClassObject **class, IWbemCallResult **later)
{
    if (lstrcmpiW(name, L"Win32_EncryptableVolume")) return WBEM_E_NOT_FOUND;
    *class = &empty_object()->com;
    return S_OK;
}

static HRESULT WINAPI namespace_query(IWbemServices *self, const BSTR language, const BSTR query, LONG flags, IWbemContext *context, IEnumWbemClassObject **out)
{
    Found *found = malloc(sizeof *found);
    *found = (Found){.com = {&FOUND}, .holders = 1, .rest = found->text};
    snprintf(found->text, TEXT_BYTES, "query\t%ls\n\n", query);
    HRESULT asked = ask(found->text);
    if (FAILED(asked)) free(found);
    else *out = &found->com;
    return asked;
}

static HRESULT WINAPI namespace_call(IWbemServices *self, const BSTR path, const BSTR method, LONG flags, IWbemContext *context, IWbemClassObject *in,
                                     IWbemClassObject **out, IWbemCallResult **later)
{
    char text[TEXT_BYTES], *answer = text;
    char *end = text + sprintf(text, "call\t%ls\t%ls\n", path, method);
    for (int at = 0; in && at < ((Object *)in)->count; at++) {
        Property *given = &((Object *)in)->properties[at];
        if (given->value.vt == VT_BSTR) end += sprintf(end, "%ls\t%d\t%ls\n", given->name, CIM_STRING, given->value.bstrVal);
        if (given->value.vt == VT_I4) end += sprintf(end, "%ls\t%d\t%lu\n", given->name, CIM_UINT32, (ULONG)given->value.lVal);
    }
    strcpy(end, "\n");
    HRESULT asked = ask(text);
    if (SUCCEEDED(asked)) *out = next_object(&answer);
    return asked;
}

static IWbemServices bitlocker = {&(const IWbemServicesVtbl){
    .QueryInterface = namespace_as, .AddRef = IWbemServices_stays, .Release = IWbemServices_stays,
    .GetObject = namespace_class, .ExecQuery = namespace_query, .ExecMethod = namespace_call,
}};

/* The entry point. */

LASTING(IWbemLocator)

static HRESULT WINAPI locate(IWbemLocator *self, const BSTR name, const BSTR user, const BSTR password, const BSTR locale, LONG flags, const BSTR authority,
                             IWbemContext *context, IWbemServices **out)
{
    if (!lstrcmpiW(name, L"ROOT\\CIMV2\\Security\\MicrosoftVolumeEncryption")) return as(&bitlocker, &IID_IUnknown, &IID_IUnknown, (void **)out);
    if (!lstrcmpiW(name, L"ROOT\\Microsoft\\Windows\\Storage")) return as(&bitlocker, &IID_IUnknown, &IID_IUnknown, (void **)out);
    /* Wine's own locator is registered under a second name. */
    IWbemLocator *wine;
    HRESULT result = CoCreateInstance(&CLSID_WbemAdministrativeLocator, NULL, CLSCTX_INPROC_SERVER, &IID_IWbemLocator, (void **)&wine);
    if (FAILED(result)) return result;
    result = IWbemLocator_ConnectServer(wine, name, user, password, locale, flags, authority, context, out);
    IWbemLocator_Release(wine);
    return result;
}

static IWbemLocator locator = {&(const IWbemLocatorVtbl){LASTING_METHODS(IWbemLocator), .ConnectServer = locate}};

LASTING(IClassFactory)

static HRESULT WINAPI create(IClassFactory *self, IUnknown *outer, REFIID iid, void **out) { return IWbemLocator_as(&locator, iid, out); }

static IClassFactory factory = {&(const IClassFactoryVtbl){LASTING_METHODS(IClassFactory), .CreateInstance = create}};

__declspec(dllexport) HRESULT WINAPI DllGetClassObject(REFCLSID class, REFIID iid, void **out) { return IClassFactory_as(&factory, iid, out); }
